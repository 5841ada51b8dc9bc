#!/usr/bin/env python3
"""A stand-in for the Hugging Face Hub, on the loopback interface of one host of a lab.

    hub_server.py DIR PORT

It serves DIR/models/OWNER/NAME and DIR/datasets/OWNER/NAME, each as a repository with one commit.
"""

import hashlib
import json
import re
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

ROOT = Path(sys.argv[1])
COMMIT = "c0ffee00" * 5


class Hub(BaseHTTPRequestHandler):
    def do_GET(self):
        self.wfile.write(self.send_head())

    def do_HEAD(self):
        self.send_head()

    def send_head(self):
        """Sends the status and the headers, and returns the body."""
        found = self.look_up(self.path.partition("?")[0])
        body = found or b""
        self.send_response(404 if found is None else 200)
        self.send_header("x-repo-commit", COMMIT)
        self.send_header("etag", f'"{hashlib.sha256(body).hexdigest()}"')
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        return body

    def look_up(self, path):
        if match := re.fullmatch(r"/api/(\w+/[^/]+/[^/]+)/(revision|tree)/[^/]+", path):
            repository = ROOT / match[1]
            files = [
                {"type": "file", "path": str(file.relative_to(repository)), "size": file.stat().st_size}
                for file in sorted(repository.rglob("*"))
                if file.is_file()
            ]
            answer = files if match[2] == "tree" else {"sha": COMMIT}
            return json.dumps(answer).encode() if files else None
        if match := re.fullmatch(r"/(datasets/)?([^/]+/[^/]+)/resolve/[^/]+/(.+)", path):
            file = ROOT / (match[1] or "models") / match[2] / match[3]
            return file.read_bytes() if file.is_file() else None
        return None


ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2])), Hub).serve_forever()
