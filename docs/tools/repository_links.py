"""An mdBook preprocessor that makes links written for a repository browser work in the book.

* A chapter outside docs/, such as ../SECURITY.md, is rendered under repository/.
* A link to a chapter points to where that chapter is rendered.
* A link to any other file outside docs/ is replaced by its text and the file's path.
"""

import json
import posixpath
import re
import sys

# Code is matched too, so that brackets inside it are not taken for links.
CODE_OR_LINK = re.compile(
    r"^ *```.*?^ *```|`[^`]*`|\[(?P<text>(?:`[^`]*`|[^\[\]`])*)\]\((?P<target>[^)\s]+)\)",
    re.DOTALL | re.MULTILINE,
)


def chapters(items):
    for item in items:
        if isinstance(item, dict) and "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


def rewrite(match, source, rendered):
    """The replacement for `match` in the chapter `source`. Paths are relative to docs/."""
    text = match["text"]
    target = match["target"]
    if target is None or target.startswith("#") or "://" in target:
        return match[0]
    path, separator, anchor = target.partition("#")
    in_repository = posixpath.normpath(posixpath.join("docs", posixpath.dirname(source), path))
    file = posixpath.relpath(in_repository, "docs")
    if file.startswith("../") and file not in rendered:
        if text.strip("`") == in_repository:
            return f"`{in_repository}`"
        return f"{text} (`{in_repository}`)"
    folder = posixpath.dirname(rendered[source]) or "."
    return f"[{text}]({posixpath.relpath(rendered.get(file, file), folder)}{separator}{anchor})"


def main():
    if sys.argv[1:2] == ["supports"]:
        return
    _context, book = json.load(sys.stdin)
    pages = list(chapters(book["items"]))
    for page in pages:
        if page["path"].startswith("../"):
            page["path"] = "repository/" + page["path"][len("../"):].lower()
    rendered = {page["source_path"]: page["path"] for page in pages}
    for page in pages:
        source = page["source_path"]
        page["content"] = CODE_OR_LINK.sub(lambda m: rewrite(m, source, rendered), page["content"])
    json.dump(book, sys.stdout)


if __name__ == "__main__":
    main()
