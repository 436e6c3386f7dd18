"""The `notify` part of the cluster file. No error message contains a value, because URLs are secrets."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Literal
from urllib.parse import urlsplit

from pydantic import Field

from yrnode.config.fields import FilePath, Model, Name, Port, Seq, Text, ValueKind, require
from yrnode.config.yaml import KeyProblem

MAX_SENDERS = 5
MAX_RECEIVERS = 8
_UNSIGNED_KINDS = ("wecom", "slack")


def is_http_url(text: str) -> bool:
    try:
        parts = urlsplit(text)
        has_address = bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False
    return has_address and parts.scheme in ("http", "https") and re.fullmatch("[!-~]+", text) is not None


def is_proxy_url(text: str) -> bool:
    return is_http_url(text) and text.startswith("http://")


Url = Annotated[str, require(is_http_url, "invalid URL; use http:// or https:// and a host, without spaces")]
SecretFile = Annotated[
    FilePath,
    require(lambda file: {"http:", "https:"}.isdisjoint(file.parts), "it is a URL; use a file's path, or use url"),
]


class Receiver(Model):
    """A chat group or a program that gets the messages. It needs `url` or `url_file`."""

    kind: Literal["feishu", "dingtalk", "wecom", "slack", "json"]
    """The chat provider. feishu is also for Lark, and json for a program of your own."""
    url: Annotated[Url, ValueKind.SECRET] | None = None
    """The URL of its webhook. It is a secret, which `yrnode apply` does not store in an open etcd."""
    url_file: SecretFile | None = None
    """A file that has only the URL, on each sender. It is read again for each message."""
    secret: Annotated[Text, require(bool, "it is empty; set the key or remove it"), ValueKind.SECRET] | None = None
    """The key that signs the messages, for feishu, dingtalk and json. They are not signed when left out."""
    secret_file: SecretFile | None = None
    """A file that has only this key, on each sender."""

    @property
    def files(self) -> list[Path]:
        return [file for file in (self.url_file, self.secret_file) if file is not None]


class Notify(Model):
    """Messages when the state of the headline or the need for action changes."""

    receivers: Annotated[
        dict[Name, Receiver],
        Field(min_length=1),
        require(lambda found: len(found) <= MAX_RECEIVERS, f"there are too many; use at most {MAX_RECEIVERS}"),
    ]
    """The receivers, by name. Each gets every message."""
    language: Literal["en", "zh"] = "en"
    """English or Chinese."""
    proxy: Annotated[str, require(is_proxy_url, "invalid proxy URL; use one such as http://10.0.0.9:3128")] | None = (
        None
    )
    """The HTTP proxy for all receivers, such as `http://10.0.0.9:3128`. When left out: `https_proxy`, `http_proxy`
    and `no_proxy` in the environment of the daemon."""
    nodes: Annotated[
        Seq[Name],
        require(lambda nodes: len(set(nodes)) == len(nodes), "a node is listed twice; list each once"),
        require(lambda nodes: len(nodes) <= MAX_SENDERS, f"there are too many; use at most {MAX_SENDERS}"),
    ] = ()
    """The senders: up to 5 nodes, of which one sends at a time. The first 5 nodes of the file when left out."""
    port: Port = 8473
    """The port on which the senders agree without etcd. A single sender opens none."""


def find_receiver_problems(notify: Notify) -> Iterator[KeyProblem]:
    for name, receiver in notify.receivers.items():
        path = ("notify", "receivers", name)
        if (receiver.url is None) == (receiver.url_file is None):
            yield path, "it needs exactly one of url and url_file; set one of them"
        if receiver.secret and receiver.secret_file:
            yield path, "it has secret and secret_file; keep one"
        if receiver.kind in _UNSIGNED_KINDS and (receiver.secret or receiver.secret_file):
            yield path, f"{receiver.kind} has no signature; remove the secret"
