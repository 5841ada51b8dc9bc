"""Compares `neuroshard eval` on multiple-choice tasks with lm-evaluation-harness's own tasks, on items that are cut
from a text, without examples and with five. lm_eval_check.py runs it on a tiny model. For a real one:

    target/tools/bin/clients-python tests/clients/choices_check.py HF_DIRECTORY TEXT_FILE ITEMS_PER_TASK [TASK...]
"""

import json
import math
import os
import random
import sys
import tempfile
from pathlib import Path

from program import neuroshard

# The harness's file, the split that it scores, and the one that its examples come from.
TASKS = {
    "hellaswag": ("hellaswag/hellaswag.yaml", "validation", "train"),
    "arc": ("arc/arc_easy.yaml", "test", "train"),
    "piqa": ("piqa/piqa.yaml", "validation", "train"),
    "mmlu": ("mmlu/default/mmlu_college_biology.yaml", "test", "dev"),
    "winogrande": ("winogrande/default.yaml", "validation", "train"),
    "openbookqa": ("openbookqa/openbookqa.yaml", "test", "train"),
    "commonsenseqa": ("commonsense_qa/default.yaml", "validation", "train"),
    "lambada": ("lambada/lambada_openai.yaml", "test", None),
}


def make_item(name, index, context, endings, label):
    text = " ".join(context)
    keys = list("12345" if name == "arc" and index % 2 else "ABCDE")[: len(endings)]
    keyed = {"choices": {"text": endings, "label": keys}, "answerKey": keys[label]}
    if name == "hellaswag":
        # Markup, a capital to lose, and an empty ctx_b, which leaves the end of the context to be stripped.
        first, second = " ".join(context[:-2]), ["", " ".join(context[-2:]) + " TV", "é [step]"][index % 3]
        endings[0] = f"[substeps] {endings[0]} [title] It's"
        row = {"activity_label": "Reading", "ctx_a": f"[header] {first}", "ctx_b": second, "endings": endings}
        return {**row, "label": str(label)}
    if name == "winogrande":
        sentence = f"{' '.join(context[:-3])} _ {' '.join(context[-2:])}. "
        options = [context[-3] if choice == label else endings[choice] for choice in range(2)]
        return {"sentence": sentence, "option1": options[0], "option2": options[1], "answer": str(label + 1)}
    return {
        "arc": {"question": text, **keyed},
        "piqa": {"goal": text + " ", "sol1": endings[0] + " 日本", "sol2": " " + endings[1], "label": label},
        "mmlu": {"question": f" {text}\n", "subject": "college_biology", "choices": endings, "answer": label},
        "openbookqa": {"question_stem": text, **keyed},
        "commonsenseqa": {"question": text + " ", "question_concept": "play", **keyed},
        "lambada": {"text": text},
    }[name]


def make_items(name, text, count, long_words):
    """Items whose right choice continues the text. One in five has `long_words` of context."""
    words, rng = text.replace("_", " ").split(), random.Random(f"{name} {count}")
    items = []
    for index in range(count):
        length = long_words if index % 5 == 0 else rng.randint(4, 9)
        choices = {"arc": rng.randint(3, 5), "piqa": 2, "winogrande": 2, "commonsenseqa": 5}.get(name, 4)
        starts = [rng.randrange(length, len(words) - 3) for _ in range(choices)]
        endings = [" ".join(words[start : start + rng.randint(1, 3)]) for start in starts]
        label = rng.randrange(choices)
        items.append(make_item(name, index, words[starts[label] - length : starts[label]], endings, label))
    return items


def write_task(work, name, text, count, long_words):
    """Writes a task as `datasets` saves it, and a YAML file that points the harness's task at it."""
    import datasets
    import lm_eval
    import yaml

    datasets.disable_progress_bars()
    file, scored, examples = TASKS[name]
    files = {}
    for split, size in [(scored, count)] + ([(examples, 30)] if examples else []):
        table = datasets.Dataset.from_list(make_items(name, text, size, long_words))
        for ending, save in [("jsonl", table.to_json), ("csv", table.to_csv), ("parquet", table.to_parquet)]:
            (work / ending / name).mkdir(parents=True, exist_ok=True)
            save(work / ending / name / f"{split}.{ending}")
        files[split] = str(work / "jsonl" / name / f"{split}.jsonl")
    task = {
        "include": str(Path(lm_eval.__file__).parent / "tasks" / file),
        "task": f"local_{name}",
        "tag": [],
        "dataset_path": "json",
        "dataset_name": None,
        "dataset_kwargs": {"data_files": {"validation": files[scored], **files}},
    }
    (work / f"{name}.yaml").write_text(yaml.safe_dump(task))


def compare(label, ours, samples, results):
    samples = sorted(samples, key=lambda sample: sample["doc_id"])
    wanted = [choice[0] for sample in samples for choice in sample["filtered_resps"]]
    found = [value for item in ours["items"] for value in item["log_likelihoods"]]
    error = max(abs(a - b) for a, b in zip(found, wanted, strict=True))
    print(f"{label}: {len(found)} choices, largest difference {error:.1e}, acc {ours['acc']:.4f}", flush=True)
    assert error < 1e-3, label
    for metric in (it for it in ("acc", "acc_norm") if f"{it},none" in results):
        want = [results[f"{metric}{part},none"] for part in ("", "_stderr")]
        got = [ours[metric], ours[f"{metric}_se"]]
        assert all(map(math.isclose, got, want)), (label, metric, got, want)
    if "perplexity,none" in results:
        assert math.isclose(ours["perplexity"], results["perplexity,none"], rel_tol=1e-3), label


def check_choices(folder, work, text, count, long_words, formats, names=tuple(TASKS)):
    import lm_eval
    from lm_eval.tasks import TaskManager

    work.mkdir()
    for name in names:
        write_task(work, name, text, count, long_words)
    manager = TaskManager(include_path=str(work), include_defaults=False)
    for shots, endings in [(0, formats), (5, formats[:1])]:
        tasks = [work / ending / name for name in names for ending in endings]
        settings = ["--set=numerics.profile=f32", "--set=device.threads=1"]
        said = json.loads(neuroshard("eval", folder, *tasks, f"--shots={shots}", "--json", *settings))
        theirs = lm_eval.simple_evaluate(
            "hf",
            {"pretrained": folder, "dtype": "float32"},
            tasks=[f"local_{name}" for name in names],
            task_manager=manager,
            num_fewshot=shots,
            device="cpu",
            batch_size=8,
            bootstrap_iters=10,
        )
        for path, ours in zip(tasks, said.get("evaluations", [said]), strict=True):
            task = f"local_{path.name}"
            label = f"{path.name} as {path.parent.name}, {shots} examples"
            compare(label, ours, theirs["samples"][task], theirs["results"][task])


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temp:
        os.environ.update(HF_HOME=f"{temp}/cache", HF_HUB_OFFLINE="1", HF_DATASETS_OFFLINE="1", OMP_NUM_THREADS="1")
        model, book, items, *chosen = sys.argv[1:]
        check_choices(model, Path(temp) / "tasks", Path(book).read_text(), int(items), 20, ["jsonl"], chosen or TASKS)
