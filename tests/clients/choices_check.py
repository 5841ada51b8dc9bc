"""Compares `neuroshard eval` on multiple-choice tasks with lm-evaluation-harness's own HellaSwag, ARC and PIQA, on
items that are cut from a text. lm_eval_check.py runs it on a tiny model. For a real one:

    target/tools/bin/clients-python tests/clients/choices_check.py HF_DIRECTORY TEXT_FILE ITEMS
"""

import json
import math
import os
import random
import sys
import tempfile
from pathlib import Path

from program import neuroshard

TASKS = {"hellaswag": "hellaswag/hellaswag.yaml", "arc": "arc/arc_easy.yaml", "piqa": "piqa/piqa.yaml"}


def make_items(text, count, long_words):
    """Items of each layout, whose right choice continues the text. One in five has `long_words` of context."""
    words, rng = text.split(), random.Random(1)
    items = {name: [] for name in TASKS}
    for index in range(count):
        name = list(TASKS)[index % 3]
        length = long_words if index % 5 == 0 else rng.randint(4, 9)
        choices = {"hellaswag": 4, "arc": rng.randint(3, 5), "piqa": 2}[name]
        starts = [rng.randrange(length, len(words) - 3) for _ in range(choices)]
        endings = [" ".join(words[start : start + rng.randint(1, 3)]) for start in starts]
        label = rng.randrange(choices)
        context = words[starts[label] - length : starts[label]]
        if name == "hellaswag":
            # Markup, a capital to lose, and an empty ctx_b, which leaves the end of the context to be stripped.
            first, second = " ".join(context[:-2]), ["", " ".join(context[-2:]) + " TV", "é [step]"][index // 3 % 3]
            endings[0] = f"[substeps] {endings[0]} [title] It's"
            row = {"activity_label": "Reading", "ctx_a": f"[header] {first}", "ctx_b": second, "endings": endings}
            items[name].append({**row, "label": str(label)})
        elif name == "arc":
            keys = list("12345" if index % 2 else "ABCDE")[:choices]
            row = {"question": " ".join(context), "choices": {"text": endings, "label": keys}}
            items[name].append({**row, "answerKey": keys[label]})
        else:
            row = {"goal": " ".join(context) + " ", "sol1": endings[0] + " 日本", "sol2": " " + endings[1]}
            items[name].append({**row, "label": label})
    return items


def write_tasks(work, items):
    """Writes each task as `datasets` saves it, and a YAML file that points the harness's task at it."""
    import datasets
    import lm_eval
    import yaml

    datasets.disable_progress_bars()
    for name, rows in items.items():
        table = datasets.Dataset.from_list(rows)
        table.to_json(work / f"{name}.jsonl")
        table.to_csv(work / f"{name}.csv")
        table.to_parquet(work / f"{name}.parquet")
        task = {
            "include": str(Path(lm_eval.__file__).parent / "tasks" / TASKS[name]),
            "task": f"local_{name}",
            "tag": [],
            "dataset_path": "json",
            "dataset_name": None,
            "dataset_kwargs": {"data_files": {"test": str(work / f"{name}.jsonl")}},
            "training_split": None,
            "validation_split": None,
            "test_split": "test",
        }
        (work / f"{name}.yaml").write_text(yaml.safe_dump(task))


def check_choices(folder, work, text, count, long_words, formats):
    import lm_eval
    from lm_eval.tasks import TaskManager

    work.mkdir()
    write_tasks(work, make_items(text, count, long_words))
    files = [work / f"{name}.{ending}" for name in TASKS for ending in formats]
    said = neuroshard("eval", folder, *files, "--json", "--set=numerics.profile=f32", "--set=device.threads=1")
    theirs = lm_eval.simple_evaluate(
        "hf",
        {"pretrained": folder, "dtype": "float32"},
        tasks=[f"local_{name}" for name in TASKS],
        task_manager=TaskManager(include_path=str(work), include_defaults=False),
        device="cpu",
        batch_size=8,
    )
    for file, ours in zip(files, json.loads(said)["evaluations"], strict=True):
        task = f"local_{file.stem}"
        samples = sorted(theirs["samples"][task], key=lambda sample: sample["doc_id"])
        wanted = [choice[0] for sample in samples for choice in sample["filtered_resps"]]
        found = [value for item in ours["items"] for value in item["log_likelihoods"]]
        error = max(abs(a - b) for a, b in zip(found, wanted, strict=True))
        print(f"{file.name}: {len(found)} choices, largest difference {error:.1e}", *ours["left_out"], sep="; ")
        assert error < 1e-3, file.name
        for metric in ("acc", "acc_norm"):
            want = [theirs["results"][task][f"{metric}{part},none"] for part in ("", "_stderr")]
            got = [ours[metric], ours[f"{metric}_se"]]
            assert all(map(math.isclose, got, want)), (file.name, metric, got, want)
        print(f"  acc {ours['acc']:.4f} and acc_norm {ours['acc_norm']:.4f} agree, and so do their errors")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temp:
        os.environ.update(HF_HOME=f"{temp}/cache", HF_HUB_OFFLINE="1", HF_DATASETS_OFFLINE="1", OMP_NUM_THREADS="1")
        model, book, items = sys.argv[1:]
        check_choices(model, Path(temp) / "tasks", Path(book).read_text(), int(items), 20, ["jsonl"])
