"""Checks NeuroShard's pages in headless Chromium, which must be on the PATH.

    browser.py show SHOTS PAGE...          each file or URL at two widths, in light and dark
    browser.py refresh FIRST SECOND FINAL  three versions of a live page, from a server and from a file
    browser.py verdicts PAGE VERDICT...    what each page answers to "Is it learning?", on a phone
    browser.py resume STOPPED FINISHED     the page of a stopped run, which is replaced while it is open
    browser.py outage URL PID              a node's page, while that node is killed

It prints each problem, and exits with code 1 if there is one. `show` saves screenshots in the directory SHOTS, named
after the file or the fragment of the URL.
"""

import base64
import fcntl
import http.server
import json
import os
import pathlib
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time

SCREENS = {"desktop": (1440, 800), "phone": (390, 844)}
# Only a failing check waits this long.
TIMEOUT_S = 120

# Returns the problems of the page as it is laid out now, and then with everything unfolded.
LAYOUT_PROBLEMS = """(width, height, isDark) => {
  const problems = [];
  const all = (selector) => [...document.querySelectorAll(selector)];
  const box = (element) => element.getBoundingClientRect();
  const answers = all('.answer');
  if (answers.length !== 3) problems.push(`${answers.length} answers`);
  if (answers.some((it) => box(it).bottom > height)) problems.push('an answer is below the first screen');
  const red = Number(getComputedStyle(document.body).backgroundColor.match(/\\d+/)[0]);
  if (red < 128 !== isDark) problems.push('the background does not match the color scheme');
  const loss = document.querySelector('.loss');
  const isAligned = (row) => Math.abs(box(row).left - box(loss).left) + Math.abs(box(row).right - box(loss).right) < 1;
  if (loss && !all('#figure > .members .overview').every(isAligned)) problems.push('the rows are not under the loss');

  const folded = all('details:not([open])');
  for (const details of folded) details.open = true;
  if (document.documentElement.scrollWidth > width) problems.push('the page is wider than the screen');
  if (width < 500 && all('.table, pre, blockquote').some((it) => it.scrollWidth > it.clientWidth + 1)) {
    problems.push('a part scrolls sideways');
  }
  for (const chart of all('.loss, .plot')) {
    if (box(chart).width < 150 || box(chart).height < 100) problems.push('a chart is too small');
    if (!chart.querySelector('path[d^=M], circle')) problems.push('a chart has no data');
  }
  const scale = (text) => Math.hypot(text.getScreenCTM().a, text.getScreenCTM().b);
  const size = (text) => parseFloat(getComputedStyle(text).fontSize) * scale(text);
  if (all('svg text').some((text) => box(text).width && size(text) < 11)) problems.push('a chart has tiny text');
  const base = new URL('.', location).href;
  if (all('a').some((a) => !a.href.startsWith(base) && !a.download)) problems.push('a link leaves the directory');
  for (const details of folded) details.open = false;
  return problems;
}"""


class Browser:
    """One tab, driven through the DevTools protocol. `problems` collects its errors and its foreign requests."""

    def __init__(self, profile):
        commands, self.commands = os.pipe()
        self.replies, replies = os.pipe()

        def connect():
            # Chromium reads from descriptor 3 and writes to 4.
            for target, source in enumerate([fcntl.fcntl(it, fcntl.F_DUPFD, 10) for it in (commands, replies)], 3):
                os.dup2(source, target)

        command = [
            "chromium", "--headless", "--disable-gpu", "--hide-scrollbars", "--disable-background-networking",
            "--disable-component-update", "--no-first-run", "--remote-debugging-pipe", f"--user-data-dir={profile}",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
        ]
        if os.getuid() == 0:
            # Chromium's sandbox does not start as root.
            command.append("--no-sandbox")
        self.process = subprocess.Popen(command, preexec_fn=connect, close_fds=False, stderr=subprocess.DEVNULL)
        os.close(commands)
        os.close(replies)
        self.buffer = b""
        self.last_id = 0
        self.session = {}
        self.url = ""
        self.problems = []
        target = self.call("Target.createTarget", url="about:blank")
        self.session = self.call("Target.attachToTarget", flatten=True, **target)
        for domain in ("Runtime", "Log", "Network", "Page"):
            self.call(f"{domain}.enable")

    def close(self):
        os.close(self.commands)
        self.process.wait(TIMEOUT_S)

    def call(self, method, **params):
        """Returns the result, which is empty if the call failed, as it does during a reload."""
        self.last_id += 1
        request = {"id": self.last_id, "method": method, "params": params, **self.session}
        os.write(self.commands, json.dumps(request).encode() + b"\0")
        while (message := self.receive()).get("id") != self.last_id:
            self.observe(message.get("method"), message.get("params"))
        return message.get("result", {})

    def receive(self):
        while b"\0" not in self.buffer:
            is_ready = select.select([self.replies], [], [], TIMEOUT_S)[0]
            data = os.read(self.replies, 1 << 20) if is_ready else b""
            if not data:
                sys.exit("Chromium does not answer")
            self.buffer += data
        message, self.buffer = self.buffer.split(b"\0", 1)
        return json.loads(message)

    def observe(self, event, params):
        if event in ("Runtime.consoleAPICalled", "Runtime.exceptionThrown", "Log.entryAdded"):
            self.problems.append(f"console: {json.dumps(params)[:400]}")
        if event == "Network.requestWillBeSent":
            url = params["request"]["url"]
            if url != self.url.split("#")[0] and not url.startswith("data:"):
                self.problems.append(f"request: {url}")

    def evaluate(self, expression):
        return self.call("Runtime.evaluate", expression=expression, returnByValue=True).get("result", {}).get("value")

    def wait(self, what, condition):
        deadline = time.monotonic() + TIMEOUT_S
        while not self.evaluate(f"document.readyState === 'complete' && Boolean({condition})"):
            if time.monotonic() > deadline:
                sys.exit(f"{self.url}: timed out waiting until {what}; {self.problems[:5]}")
            time.sleep(0.05)

    def open(self, page):
        self.url = page if "://" in str(page) else pathlib.Path(page).resolve().as_uri()
        self.call("Page.navigate", url=self.url)
        self.wait("it has loaded", f"location.href === {json.dumps(self.url)} && document.querySelector('footer')")

    def emulate(self, screen, scheme):
        width, height = SCREENS[screen]
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])


def show(browser, shots, *pages):
    os.makedirs(shots, exist_ok=True)
    for page in pages:
        name = (page.partition("#")[2] or "live") if "://" in page else pathlib.Path(page).stem
        known = len(browser.problems)
        browser.open(page)
        for screen, (width, height) in SCREENS.items():
            for scheme in ("light", "dark"):
                browser.emulate(screen, scheme)
                found = browser.evaluate(f"({LAYOUT_PROBLEMS})({width}, {height}, {json.dumps(scheme == 'dark')})")
                browser.problems += [f"{screen}, {scheme}: {it}" for it in found]
                png = base64.b64decode(browser.call("Page.captureScreenshot", optimizeForSpeed=True)["data"])
                pathlib.Path(shots, f"{name}-{screen}-{scheme}.png").write_bytes(png)
        browser.problems[known:] = [f"{name}: {it}" for it in browser.problems[known:]]


VERDICT = "document.querySelector('.verdict').innerText"


def verdicts(browser, *pairs):
    browser.emulate("phone", "light")
    width, height = SCREENS["phone"]
    for page, expected in zip(pairs[::2], pairs[1::2]):
        browser.open(page)
        found = browser.evaluate(f"({LAYOUT_PROBLEMS})({width}, {height}, false)")
        if not (shown := browser.evaluate(VERDICT)).startswith(expected):
            found.append(f"the verdict is {shown!r}, not {expected!r}")
        if browser.evaluate("document.querySelector('.verdict').matches('.good')") != expected.startswith("Yes"):
            found.append("the verdict has the wrong color")
        browser.problems += [f"{pathlib.Path(page).stem}: {it}" for it in found]


def resume(browser, stopped, finished):
    browser.open(stopped)
    browser.wait("it has stopped", f"{VERDICT}.includes('stopped') && {IS_QUIET}")
    os.replace(finished, stopped)
    browser.wait("it shows the resumed run", f"{VERDICT}.startsWith('Yes')")


class Site(http.server.BaseHTTPRequestHandler):
    """Serves `server.file`, with the clock `server.time`."""

    def do_GET(self):
        if self.server.is_down:
            return
        self.send_response_only(200)
        self.send_header("Date", self.date_time_string(self.server.time))
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        self.wfile.write(self.server.file.read_bytes())


IS_WARNING = "document.getElementById('stale')?.hidden === false"
IS_QUIET = "document.getElementById('stale')?.hidden"
READER_STATE = "JSON.stringify([document.querySelectorAll('details[open]').length, String(getSelection()), scrollY > 0])"


def refresh(browser, first, second, final):
    with tempfile.TemporaryDirectory() as work:
        file = pathlib.Path(work, "index.html")

        def publish(version):
            os.replace(shutil.copy(version, f"{file}.new"), file)

        # The pages were written years before the viewer's present.
        browser.call("Page.addScriptToEvaluateOnNewDocument", source="""{
          const now = Date.now;
          window.skippedMs = 3e11;
          Date.now = () => now() + skippedMs;
        }""")
        browser.emulate("phone", "light")
        publish(first)
        browser.open(file)
        browser.wait("an old file warns", IS_WARNING)
        follow(browser, lambda: publish(second))
        publish(final)
        browser.wait("the file is final", "!document.scripts.length")

        publish(second)
        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Site)
        server.file, server.is_down = file, False
        server.time = int(file.read_text().split('data-time="')[1].split('"')[0])
        threading.Thread(target=server.serve_forever, daemon=True).start()
        browser.open(f"http://127.0.0.1:{server.server_port}/")
        publish(first)
        browser.wait("a banner can go", f"!document.getElementById('frauds') && {IS_QUIET}")
        browser.evaluate("window.isSameDocument = true")
        follow(browser, lambda: publish(second))

        errors = list(browser.problems)
        server.is_down = True
        browser.wait("it notices the outage", f"(skippedMs += 500, {IS_WARNING})")
        server.is_down = False
        browser.wait("it recovers", IS_QUIET)
        # The browser logs each failed request.
        browser.problems = errors
        browser.evaluate("skippedMs += 4e6")
        browser.wait("a page that does not change warns", IS_WARNING)

        publish(final)
        browser.wait("it is final", "isSameDocument && !document.getElementById('stale')")
        publish(first)
        time.sleep(1)
        if not browser.evaluate("document.querySelector('.age').textContent.endsWith('UTC')"):
            browser.problems.append("a final page went on refreshing")


def follow(browser, publish_next):
    """Acts like a reader, and checks that the next version, which adds a banner, does not disturb them."""
    browser.wait("the reader has settled", """(() => {
      // The hardest moment is between the start of a reload and its end.
      if (location.protocol === 'file:') reload();
      const details = document.querySelector('#details details');
      details.open = true;
      getSelection().selectAllChildren(details.querySelector('dt'));
      scrollTo(0, 200);
      return scrollY > 0;
    })()""")
    publish_next()
    expected = json.dumps('[1,"last block",true]')
    browser.wait("it shows the next version", f"document.getElementById('frauds') && {IS_QUIET}")
    browser.wait("the reader's place is kept", f"{READER_STATE} === {expected}")


def outage(browser, url, pid):
    browser.open(url)
    first = browser.evaluate("document.querySelector('main').dataset.time")
    browser.wait("it refreshes", f"document.querySelector('main').dataset.time > {first} && {IS_QUIET}")
    errors = list(browser.problems)
    os.kill(int(pid), signal.SIGKILL)
    browser.wait("it notices the outage", f"{IS_WARNING} && document.title.startsWith('Out of date')")
    browser.problems = errors
    print(browser.evaluate("document.getElementById('stale').textContent"))


def main():
    commands = {"show": show, "verdicts": verdicts, "resume": resume, "refresh": refresh, "outage": outage}
    if len(sys.argv) < 4 or sys.argv[1] not in commands:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        browser = Browser(profile)
        try:
            commands[sys.argv[1]](browser, *sys.argv[2:])
        finally:
            browser.close()
    for problem in browser.problems:
        print(problem)
    sys.exit(1 if browser.problems else 0)


if __name__ == "__main__":
    main()
