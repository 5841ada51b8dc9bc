"""Checks every local link, image and anchor of the built book: check_links.py target/book"""

import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit


class Page(HTMLParser):
    """The anchors that an HTML file defines, and the URLs that it refers to."""

    def __init__(self, path):
        super().__init__()
        self.anchors = set()
        self.urls = []
        self.feed(path.read_text(encoding="utf-8"))

    def handle_starttag(self, tag, attrs):
        for name, value in attrs:
            if name == "id":
                self.anchors.add(value)
            elif name in ("href", "src") and tag != "base":
                self.urls.append(value)


def problem(url, path, root, pages):
    """What is wrong with the local `url` on the page at `path`, or None."""
    target = (path.parent / unquote(url.path)).resolve() if url.path else path
    if root not in target.parents:
        return "is outside the book"
    if not target.is_file():
        return "does not exist"
    if url.fragment and (target not in pages or unquote(url.fragment) not in pages[target].anchors):
        return "has no such anchor"
    return None


def main():
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    root = Path(sys.argv[1]).resolve()
    pages = {path: Page(path) for path in sorted(root.rglob("*.html"))}
    if root / "index.html" not in pages:
        sys.exit(f"{root} has no index.html; run `mdbook build docs` first")
    checked = 0
    broken = 0
    for path, page in pages.items():
        for url in map(urlsplit, page.urls):
            if url.scheme:
                continue
            checked += 1
            if reason := problem(url, path, root, pages):
                broken += 1
                print(f"{path.relative_to(root)}: {url.geturl()} {reason}", file=sys.stderr)
    print(f"{checked} links in {len(pages)} pages, {broken} broken")
    sys.exit(1 if broken else 0)


if __name__ == "__main__":
    main()
