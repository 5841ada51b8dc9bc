"""Loads a page in headless Chromium and checks the result. Needs `chromium` on the PATH.

    browser.py WORK visit URL NAME WIDTH SCHEME
    browser.py WORK check NAME WIDTH SCHEME CHARTS [ORIGIN]

`visit` saves the DOM, the console, the network log and a screenshot as WORK/NAME.*. SCHEME is 0 for dark and 1 for
light. `check` prints each problem with that visit on a line: the page must have at least CHARTS charts, log nothing
to the console, request nothing outside ORIGIN, and render in the requested color scheme.
"""

import collections
import json
import os
import pathlib
import re
import struct
import subprocess
import sys
import zlib


def visit(work, url, name, width, scheme):
    base = work / name
    command = [
        "chromium", "--headless", "--disable-gpu", "--hide-scrollbars", "--disable-background-networking",
        "--disable-component-update", "--disable-sync", "--no-first-run", f"--user-data-dir={work}/profile",
        f"--blink-settings=preferredColorScheme={scheme}", f"--window-size={width},900", "--enable-logging=stderr",
        # Blocks the browser's own traffic.
        "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
        # The page's script runs for ten seconds of virtual time.
        "--virtual-time-budget=10000",
        f"--log-net-log={base}.net", f"--screenshot={base}.png", "--dump-dom",
    ]
    if os.getuid() == 0:
        # Chromium's sandbox does not start as root.
        command.append("--no-sandbox")
    with open(f"{base}.dom", "w") as dom, open(f"{base}.err", "w") as console:
        subprocess.run(["timeout", "60", *command, url], stdout=dom, stderr=console, check=True)


def dom_problems(dom, min_charts):
    if "<h1>" not in dom or "</footer>" not in dom:
        yield "the page did not load"
    charts = re.findall(r"<svg viewBox.*?</svg>", dom, re.S)
    if len(charts) < min_charts:
        yield f"only {len(charts)} charts"
    for chart in charts:
        if not re.search(r'<path class="l c\d[^"]*" d="M[\d.]+ [\d.]+L|<rect x', chart):
            yield "a chart without data"


def foreign_requests(net_log, origin):
    try:
        log = json.loads(net_log)
    except ValueError:  # A browser that exits early leaves the list open.
        log = json.loads(net_log.rstrip().rstrip(",") + "]}")
    urls = set()
    for event in log["events"]:
        params = event.get("params", {})
        # The initiator distinguishes the page's requests from the browser's own.
        if str(params.get("initiator", "")).startswith(("file:", "null", origin)):
            urls.add(params.get("url", ""))
    return sorted(url for url in urls if re.match(r"(https?|wss?|ftp):", url) and not url.startswith(origin + "/"))


def predict(filter_type, left, above, above_left):
    """The value that a PNG filter subtracts from a byte."""
    if filter_type == 4:
        estimate = left + above - above_left
        return min((left, above, above_left), key=lambda neighbor: abs(estimate - neighbor))
    return (0, left, above, (left + above) // 2)[filter_type]


def sample_png(data):
    """Returns the width of an 8-bit RGB or RGBA image, and a histogram of the colors of every seventh column."""
    offset = 8
    compressed = b""
    while offset < len(data):
        length, kind = struct.unpack_from(">I4s", data, offset)
        if kind == b"IHDR":
            width, height, _, color_type = struct.unpack_from(">IIBB", data, offset + 8)
        if kind == b"IDAT":
            compressed += data[offset + 8:offset + 8 + length]
        offset += length + 12

    channels = {2: 3, 6: 4}[color_type]
    stride = 1 + width * channels
    filtered = zlib.decompress(compressed)
    colors = collections.Counter()
    # Rows are padded with one black pixel on the left.
    above = bytearray((width + 1) * channels)
    for start in range(0, height * stride, stride):
        filter_type = filtered[start]
        row = bytearray(channels) + filtered[start + 1:start + stride]
        for i in range(channels, len(row)):
            row[i] = (row[i] + predict(filter_type, row[i - channels], above[i], above[i - channels])) % 256
        colors.update(bytes(row[i:i + 3]) for i in range(channels, len(row), 7 * channels))
        above = row
    return width, colors


def screenshot_problems(png, expected_width, is_dark):
    width, colors = sample_png(png)
    if width != expected_width:
        yield f"the screenshot is {width} pixels wide, not {expected_width}"
    background, count = colors.most_common(1)[0]
    if len(colors) < 20 or count > 0.99 * sum(colors.values()):
        yield f"the page is blank: {len(colors)} colors"
    if (sum(background) / 3 < 128) != is_dark:
        yield f"the background {tuple(background)} does not match the color scheme"


def check(work, name, width, scheme, charts, origin="none"):
    def read(extension):
        return (work / f"{name}.{extension}").read_text(encoding="utf-8", errors="replace")

    problems = list(dom_problems(read("dom"), int(charts)))
    problems += [f"console: {line.strip()}" for line in read("err").splitlines() if ":CONSOLE" in line]
    problems += [f"request: {url}" for url in foreign_requests(read("net"), origin)]
    problems += screenshot_problems((work / f"{name}.png").read_bytes(), int(width), scheme == "0")
    print("\n".join(problems))


if __name__ == "__main__":
    if len(sys.argv) < 3 or sys.argv[2] not in ("visit", "check"):
        sys.exit(__doc__)
    {"visit": visit, "check": check}[sys.argv[2]](pathlib.Path(sys.argv[1]), *sys.argv[3:])
