"""A program that shows what a client without keys or certificates gets from a port: `stranger.py KIND HOST PORT`."""

import http.client
import json
import os
import socket
import ssl
import sys
import tempfile

TIMEOUT_S = 30
CONNECT_TIMEOUT_S = 4
"""The kernel completes a connection, however busy its listener is."""
UNREACHABLE = "unreachable"
DROPPED = "dropped"
REJECTED = "rejected"
COMPLETION = {"prompt": "Hello", "max_tokens": 1}
REQUESTS = {
    "model": {"/v1/completions": COMPLETION, "/invocations": COMPLETION, "/tokenize": COMPLETION, "/metrics": None},
    "etcd": {"/v3/kv/range": {"key": "AA==", "range_end": "AA=="}, "/version": None},
    "daemon": {"/status": None, "/control/stop": {"target": "all", "dry_run": True}},
}


def send(connection, path, body):
    try:
        connection.request(
            "GET" if body is None else "POST", path, body and json.dumps(body), {"Content-Type": "application/json"}
        )
        response = connection.getresponse()
        # That is how etcd answers plain HTTP on a port with TLS.
        return REJECTED if b"HTTP request to an HTTPS server" in response.read() else response.status
    except (OSError, http.client.HTTPException):
        return REJECTED
    finally:
        connection.close()


def send_requests(kind, host, port):
    """Try each request with and without TLS. Return the status by path."""
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    results = {}
    for path, body in REQUESTS[kind].items():
        results[path] = send(http.client.HTTPConnection(host, port, timeout=TIMEOUT_S), path, body)
        if results[path] == REJECTED:
            secure = http.client.HTTPSConnection(host, port, timeout=TIMEOUT_S, context=context)
            results[path] = send(secure, path, body)
    return results


def use_cache(host, port):
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as os.environ["DATASYSTEM_CLIENT_LOG_DIR"]:
        from yr.datasystem import KVClient

        client = KVClient(host, port, TIMEOUT_S * 1000)
        try:
            client.init()
            client.set("stranger", "value")
        except RuntimeError as error:
            return REJECTED if "AK/SK" in str(error) else str(error)
        return "writes"


def try_port(kind, host, port):
    try:
        socket.create_connection((host, port), CONNECT_TIMEOUT_S).close()
    except ConnectionRefusedError:
        return UNREACHABLE
    except TimeoutError:
        return DROPPED
    if kind == "cache":
        return use_cache(host, port)
    return send_requests(kind, host, port) if kind in REQUESTS else "connects"


if __name__ == "__main__":
    print(json.dumps(try_port(sys.argv[1], sys.argv[2], int(sys.argv[3]))))
