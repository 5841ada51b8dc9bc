"""Writes the data of scripts/reference-run.sh: reference_data.py DIR QUESTIONS "MEMBER..." BOOK...

The books are divided among the members, except for the last 64th of each, which is held out. The instruction task is to name
the book that a passage is from. Its QUESTIONS test questions are from the held-out text, equally many from each book.
"""

import json
import pathlib
import random
import sys

TRAIN_PER_TEST_QUESTION = 20
PASSAGE_WORDS = 24
TASK = """\
task: which_book
dataset_path: json
dataset_kwargs: {data_files: {test: chats/test.jsonl}}
test_split: test
output_type: generate_until
doc_to_text: "{{messages[0].content}}"
doc_to_target: "{{messages[1].content}}"
generation_kwargs: {until: ["\\n"], max_gen_toks: 24}
metric_list: [{metric: exact_match}]
"""

out, questions, members = pathlib.Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3].split()
books, rng = [pathlib.Path(path) for path in sys.argv[4:]], random.Random(1)


def write(path, text):
    (out / path).parent.mkdir(parents=True, exist_ok=True)
    (out / path).write_text(text, encoding="utf-8")


def chats(book, text, count):
    words = text.split()
    starts = range(0, len(words) - PASSAGE_WORDS + 1, PASSAGE_WORDS)
    if len(starts) < count:
        sys.exit(f"{book}: too short for {questions} questions; use a longer book")
    for start in rng.sample(starts, count):
        yield [{"role": "user", "content": "Which book is this from? " + " ".join(words[start:start + PASSAGE_WORDS])},
               {"role": "assistant", "content": f"It is from {book.stem.replace('-', ' ').title()}."}]


train, test, per_book = [], [], max(1, questions // len(books))
for number, book in enumerate(books):
    try:
        text = book.read_text(encoding="utf-8")
    except (OSError, UnicodeError) as error:
        sys.exit(f"{book}: {error}")
    cut = text.rfind("\n", 0, len(text) * 63 // 64) + 1
    write(f"books/{members[number % len(members)]}/{number}.txt", text[:cut])
    write(f"heldout/{number}.txt", text[cut:])
    train += chats(book, text[:cut], TRAIN_PER_TEST_QUESTION * per_book)
    test += chats(book, text[cut:], per_book)
for name, split in ("train", train), ("test", test):
    rng.shuffle(split)
    write(f"chats/{name}.jsonl", "".join(json.dumps({"messages": chat}) + "\n" for chat in split))
write("question.txt", test[0][0]["content"])
write("which_book.yaml", TASK)
