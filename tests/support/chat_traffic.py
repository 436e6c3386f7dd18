"""Chat requests at a fixed rate, for tests of the traffic check."""

import itertools
import json
import threading
import urllib.error
import urllib.request
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from tests.support.node import open_url
from tests.support.waiting import scale

TOOLS = [{"type": "function", "function": {"name": "read_file", "parameters": {"type": "object"}}}]
TOOL_FLAGS = {"enable-auto-tool-choice": True, "tool-call-parser": "hermes"}


def build_chat(number, **fields):
    messages = [{"role": "user", "content": f"question {number}"}]
    return {"model": "tiny", "messages": messages, "max_tokens": 12, "ignore_eos": True, "stream": True, **fields}


class ChatTraffic:
    """Sends `build_body(number)` while its `with` block runs. `statuses` counts those of the responses.

    `in_net`: calls a function in the clients' network namespace.
    """

    def __init__(self, url, build_body=build_chat, per_s=10, in_net=lambda function: function()):
        self.statuses = Counter()
        self._url = f"{url}/v1/chat/completions"
        self._build_body = build_body
        self._period_s = 1 / per_s
        self._done = threading.Event()
        self._lock = threading.Lock()
        self._thread = threading.Thread(target=self._send_all)
        self._in_net = in_net

    def __enter__(self):
        # A thread inherits the network namespace of the one that starts it.
        self._in_net(self._thread.start)
        return self

    def __exit__(self, *_):
        self._done.set()
        self._thread.join()
        print(f"statuses: {dict(self.statuses)}")

    def _send_all(self):
        with ThreadPoolExecutor(64) as pool:
            for number in itertools.takewhile(lambda _: not self._done.wait(self._period_s), itertools.count()):
                pool.submit(self._send, self._build_body(number))

    def _send(self, body):
        request = urllib.request.Request(self._url, json.dumps(body).encode(), {"Content-Type": "application/json"})
        try:
            with open_url(request, timeout=scale(120)) as response:
                status = "error event" if b'"error"' in response.read() else response.status
        except urllib.error.HTTPError as e:
            status = e.code
        except Exception as e:
            status = repr(e)
        with self._lock:
            self.statuses[status] += 1
