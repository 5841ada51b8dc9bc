# Sourced by scripts that look at pages in a real, headless Chromium. Ends the script, loudly, where there is no
# Chromium or no Python. The caller sets $work, a folder for what a visit leaves.

. scripts/requirements.sh

require_browser || exit 0
if ! command -v python3 >/dev/null; then
  echo "SKIPPED LOUDLY: $(basename "$0") found no python3 to look at screenshots with"; exit 0
fi

# One visit: look URL NAME WIDTH SCHEME, where scheme 0 is dark and 1 is light. Ten seconds pass for the page's script,
# as fast as it has nothing to do.
look() {
  local at=(--headless --disable-gpu --hide-scrollbars --disable-background-networking
    --disable-component-update --disable-sync --no-first-run "--user-data-dir=$work/profile"
    "--blink-settings=preferredColorScheme=$4" "--window-size=$3,900" --enable-logging=stderr
    # The browser's own wish to speak to its makers ends here.
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")
  # As root, Chromium starts only without it.
  [ "$(id -u)" != 0 ] || at+=(--no-sandbox)
  timeout 60 "$browser" "${at[@]}" --virtual-time-budget=10000 "--log-net-log=$work/$2.net" \
    "--screenshot=$work/$2.png" --dump-dom "$1" >"$work/$2.dom" 2>"$work/$2.err"
}

# What is wrong with a visit, a line each: judge NAME WIDTH SCHEME PICTURES [ORIGIN]. The page has at least so many
# pictures, and may ask only its origin for something.
judge() {
  python3 - "$work/$1" "$2" "$3" "$4" "${5:-none}" <<'PYTHON'
import json, re, struct, sys, zlib

base, width, scheme = sys.argv[1], int(sys.argv[2]), sys.argv[3]
pictures, origin = int(sys.argv[4]), sys.argv[5]
wrong = []
dom = open(base + ".dom", encoding="utf-8").read()
if "<h1>" not in dom or "</footer>" not in dom:
    wrong.append("the page did not load")
charts = re.findall(r"<svg viewBox.*?</svg>", dom, re.S)
if len(charts) < pictures:
    wrong.append(f"only {len(charts)} pictures")
for chart in charts:
    if not re.search(r'<path class="l c\d[^"]*" d="M[\d.]+ [\d.]+L|<rect x', chart):
        wrong.append("a picture without a line")
for line in open(base + ".err", encoding="utf-8", errors="replace"):
    if ":CONSOLE" in line:
        wrong.append("console: " + line.strip())
text = open(base + ".net", encoding="utf-8").read().rstrip()
try:
    log = json.loads(text)
except ValueError:  # A browser that is ended early leaves the list open.
    log = json.loads(text.rstrip(",") + "]}")
# The page's own requests have it as their initiator; a browser asks for things of its own, too.
params = [event.get("params", {}) for event in log["events"]]
asked = {p.get("url", "") for p in params if str(p.get("initiator", "")).startswith(("file:", "null", origin))}
asked = {url for url in asked if not url.startswith(origin + "/")}
wrong += ["request: " + url for url in sorted(asked) if re.match(r"(https?|wss?|ftp):", url)]

data, at, packed = open(base + ".png", "rb").read(), 8, b""
while at < len(data):
    length, kind = struct.unpack(">I4s", data[at:at + 8])
    body = data[at + 8:at + 8 + length]
    if kind == b"IHDR":
        columns, lines, depth, colour = struct.unpack(">IIBB", body[:10])
    packed += body if kind == b"IDAT" else b""
    at += length + 12
size = {2: 3, 6: 4}[colour]
raw, row, colours, light = zlib.decompress(packed), bytearray(columns * size), {}, 0
for y in range(lines):
    start = y * (columns * size + 1)
    kind, new = raw[start], bytearray(raw[start + 1:start + 1 + columns * size])
    for i in range(len(new)):
        a, b = (new[i - size] if i >= size else 0), row[i]
        c = row[i - size] if i >= size else 0
        if kind == 1: new[i] = (new[i] + a) & 255
        elif kind == 2: new[i] = (new[i] + b) & 255
        elif kind == 3: new[i] = (new[i] + (a + b) // 2) & 255
        elif kind == 4:
            p = a + b - c
            near = min((abs(p - a), 0, a), (abs(p - b), 1, b), (abs(p - c), 2, c))
            new[i] = (new[i] + near[2]) & 255
    row = new
    for x in range(0, columns * size, 7 * size):
        key = bytes(row[x:x + 3])
        colours[key] = colours.get(key, 0) + 1
if columns != width:
    wrong.append(f"the screenshot is {columns} wide, not {width}")
paper, count = max(colours.items(), key=lambda item: item[1])
if len(colours) < 20 or count > 0.99 * sum(colours.values()):
    wrong.append(f"an empty sheet: {len(colours)} colours")
if (sum(paper) / 3 < 128) != (scheme == "0"):
    wrong.append(f"paper of colour {tuple(paper)}, which is not the scheme's")
print("\n".join(wrong))
PYTHON
}
