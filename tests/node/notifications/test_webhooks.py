"""Messages to each service: format, signature, limits, errors, TLS and proxies, and the text in both languages."""

from __future__ import annotations

import os
import socket
import ssl
from dataclasses import replace

import pytest

from tests.policy.incident_snapshots import add_problem, cluster, fault, get_status, lose, starting
from tests.support.certs import make_certs
from tests.support.webhook_receiver import KINDS, SECRET, TOKEN, WebhookReceiver
from yrnode.api.config_notices import NOTICES
from yrnode.config.notify import Receiver
from yrnode.explain.incidents.advice import ADVICE
from yrnode.explain.incidents.overview import build_overview
from yrnode.features.notifications import message_text, webhook_client
from yrnode.features.notifications.message_text import write_notification_text
from yrnode.features.notifications.records import ALL_CLEAR, Notification, Situation
from yrnode.features.notifications.situation import read_situation
from yrnode.features.notifications.webhook_client import DeliveryFailed, WebhookClient

pytestmark = pytest.mark.virtual_time

MESSAGE = Notification("prod", "n0", Situation("not-serving"), ALL_CLEAR, "cluster prod: NOT SERVING\n服务中断")
MARKUP = '<!channel> <at user_id="all"></at> <@wang> <a href="x">y</a> [y](http://x) @all @here @13800000000 a&b '


@pytest.fixture
def chat(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    with WebhookReceiver() as receiver:
        yield receiver


def create_client(chat, kind, proxy=None, **changes):
    return WebhookClient(Receiver(**chat.build_settings()["receivers"][kind] | changes), proxy)


async def get_failure(client):
    with pytest.raises(DeliveryFailed) as caught:
        await client.send_message(MESSAGE)
    assert TOKEN not in str(caught.value)
    assert SECRET not in str(caught.value)
    return caught.value


@pytest.mark.parametrize("kind", KINDS)
async def test_a_message_is_accepted_with_url_and_key_from_files(chat, kind, tmp_path):
    await WebhookClient(Receiver(**chat.build_settings(tmp_path)["receivers"][kind]), None).send_message(MESSAGE)
    assert [(arrival.kind, arrival.text, arrival.error) for arrival in chat.arrivals] == [(kind, MESSAGE.text, "")]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    "text", [MARKUP * 999, "中" * 30_000, "x" + "😀" * 30_000, '"' * 70_000, "ab" + "<" * 70_000]
)
async def test_a_long_text_is_cut_and_stays_text(chat, kind, text):
    await create_client(chat, kind).send_message(replace(MESSAGE, text=text))
    (arrival,) = chat.arrivals
    assert arrival.error == ""
    assert arrival.text.endswith("…")
    assert "\N{REPLACEMENT CHARACTER}" not in arrival.text


@pytest.mark.parametrize(
    ("kind", "error"),
    [("feishu", "error 19021: sign match fail"), ("dingtalk", "error 310000: sign not match"), ("json", "HTTP 401")],
)
async def test_a_wrong_key_is_an_error(chat, kind, error):
    assert str(await get_failure(create_client(chat, kind, secret="another key"))) == error


@pytest.mark.parametrize(("kind", "pause_s"), [*zip(KINDS, (60, 600, 60, 7, 7), strict=True)])
async def test_too_many_messages_cause_a_pause(chat, kind, pause_s):
    chat.inject_error(kind, "rate")
    assert (await get_failure(create_client(chat, kind))).pause_s == pause_s


@pytest.mark.parametrize("code", [90030, "130101"])
async def test_dingtalk_has_further_codes_for_too_many_messages(chat, code):
    chat.inject_error("dingtalk", (200, {"errcode": code, "errmsg": "webhook over limit"}))
    assert (await get_failure(create_client(chat, "dingtalk"))).pause_s == 600


@pytest.mark.parametrize(
    ("kind", "answer", "pause_s"),
    [
        ("dingtalk", (200, {"errcode": 660026, "errmsg": "sending too many messages per minute"}), 60),
        ("feishu", (400, {"code": 9499, "msg": "too many request"}), 60),
        ("feishu", (400, {"code": 9499, "msg": "Bad Request"}), 0),
    ],
)
async def test_a_limit_for_each_minute_causes_a_short_pause(chat, kind, answer, pause_s):
    chat.inject_error(kind, answer)
    assert (await get_failure(create_client(chat, kind))).pause_s == pause_s


async def test_the_older_answer_of_feishu_counts_unless_there_is_a_newer_one(chat):
    client = create_client(chat, "feishu")
    chat.inject_error("feishu", (200, {"StatusCode": 0, "StatusMessage": "success"}))
    await client.send_message(MESSAGE)
    for answer in ({"StatusCode": 7, "StatusMessage": "no"}, {"StatusCode": 0, "code": 7, "msg": "no"}):
        chat.inject_error("feishu", (200, answer))
        assert str(await get_failure(client)) == "error 7: no"


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        ((200, {"errcode": 93000, "errmsg": f"bad key {TOKEN}\x1b\n"}), "error 93000: bad key ***"),
        ((200, {"errcode": [1], "errmsg": "\ud800"}), "error [1]:"),
        ((200, "<html>log in</html>"), "HTTP 200 without a result of the provider: <html>log in</html>"),
        ((200, "[" * 100_000), "HTTP 200 without a result of the provider: …"),
        ((502, f"no route for key={TOKEN}"), "HTTP 502 no route for key=***"),
        ((307, ""), "HTTP 307"),
        ((200, "x" * 2**21), "the request to 127.0.0.1 failed: ClientPayloadError"),
    ],
    ids=range(7),
)
async def test_other_answers_are_errors_without_secrets(chat, answer, error):
    chat.inject_error("wecom", answer)
    assert str(await get_failure(create_client(chat, "wecom"))) == error
    assert len(chat.arrivals) == 1


async def test_a_receiver_that_refuses_or_does_not_answer(chat, monkeypatch):
    monkeypatch.setattr(webhook_client, "TIMEOUT_S", 2.0)
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        client = create_client(chat, "json", url=f"http://127.0.0.1:{silent.getsockname()[1]}/{TOKEN}")
        assert str(await get_failure(client)) == "cannot connect to 127.0.0.1: Connection refused"
        silent.listen()
        assert str(await get_failure(client)) == "no response from 127.0.0.1 within 2 s"


@pytest.mark.parametrize(
    ("content", "problem"),
    [(None, "No such file"), ("", "one line"), ("http://a\nhttp://b", "one line"), (TOKEN, "has no URL")],
)
async def test_a_wrong_file_is_found_without_a_message(tmp_path, content, problem):
    if content is not None:
        (tmp_path / "url").write_text(content)
    found = await WebhookClient(Receiver(kind="json", url_file=tmp_path / "url"), None).find_setup_problem()
    assert problem in found
    assert TOKEN not in found


async def test_https_is_verified_against_the_cas_of_the_system(tmp_path, monkeypatch):
    certs = make_certs(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certs.cert("server"), certs.key("server"))
    with WebhookReceiver(tls=context) as chat:
        client = create_client(chat, "slack")
        assert "the certificate of 127.0.0.1 is rejected: unable to get local" in str(await get_failure(client))
        monkeypatch.setenv("SSL_CERT_FILE", str(certs.ca))
        webhook_client._create_tls_context.cache_clear()
        try:
            await client.send_message(MESSAGE)
        finally:
            webhook_client._create_tls_context.cache_clear()
        assert len(chat.list_messages("slack")) == 1


async def test_the_proxy_of_the_file_is_used(chat):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = chat.get_url("dingtalk").replace(chat.origin, f"http://127.0.0.1:{closed.getsockname()[1]}")
        proxy = chat.origin.replace("//", f"//me:{SECRET}@")
        await create_client(chat, "dingtalk", proxy, url=url).send_message(MESSAGE)
        assert len(chat.list_messages("dingtalk")) == 1
        failure = await get_failure(create_client(chat, "dingtalk", proxy, url=url.replace("http:", "https:")))
    assert str(failure) == "the proxy 127.0.0.1 rejects the connection to 127.0.0.1 with HTTP 501"


@pytest.mark.parametrize(
    ("url", "proxy"),
    [
        ("https://chat.example/x", "http://proxy.example:3128"),
        ("http://chat.example/x", None),
        ("https://hook.inside.example:8443/x", None),
        ("https://10.1.2.3/x", None),
        ("https://127.0.0.1/x", None),
    ],
)
def test_the_proxy_of_the_environment(chat, monkeypatch, url, proxy):
    monkeypatch.setenv("HTTPS_PROXY", "proxy.example:3128")
    monkeypatch.setenv("no_proxy", "10.0.0.0/8, .inside.example")
    assert webhook_client._find_proxy(url) == proxy


def write_text(snapshot, language, previous=ALL_CLEAR):
    situation = read_situation(build_overview(snapshot), snapshot)
    return write_notification_text(Notification("prod", "n0", situation, previous, ""), snapshot, language)


def test_the_text_is_that_of_the_status():
    snapshot = cluster(starting(fault("n1", detail="Error:\x1b[2m\nline " + "long " * 300)))
    status = get_status(snapshot)
    lines = write_text(snapshot, "en").splitlines()
    assert lines[:4] == [
        f"cluster prod: {status['service']['headline']}",
        "before: SERVING (sent by yrnode, node n0)",
        "",
        f"serve/2: {status['incidents'][0]['cause']}",
    ]
    assert status["incidents"][0]["advice"]["text"] in lines
    assert all(line.isprintable() for line in lines)
    assert len("".join(lines)) < 1000


def test_the_end_in_both_languages():
    texts = [write_text(cluster(), language, Situation("reduced", ("x",))) for language in ("en", "zh")]
    assert texts == [
        "cluster prod: SERVING\nit is over; before: REDUCED, action needed (sent by yrnode, node n0)",
        "集群 prod：服务正常\n已恢复；此前：服务降级，需要处理（由 n0 上的 yrnode 发送）",
    ]


def test_an_incident_with_an_obstacle_and_a_known_error_in_chinese():
    text = write_text(lose(cluster(starting(fault("n1", error="port-in-use"))), "n2"), "zh")
    for words in ("服务中断", "serve 重启中", "n1 上的 rank/serve/2", "受阻原因", "请将 n2 开机"):
        assert words in text


@pytest.mark.parametrize(("language", "words"), [("en", "spare: n5 has the roles"), ("zh", "n5 已接替")])
def test_a_replacement_is_named_but_not_an_open_etcd(monkeypatch, language, words):
    common = {"target": "", "nodes": ["n1"], "details": [], "omitted": 0, "commands": [], "remote_commands": {}}
    notices = [
        {**common, "kind": "replaced", "text": "n5 has the roles", "values": {"spare": "n5", "nodes": "n1"}},
        {**common, "kind": "open-etcd", "text": "etcd is open", "values": {}},
    ]
    assert {notice["kind"] for notice in notices} <= NOTICES.keys()
    monkeypatch.setattr(message_text, "build_config_status", lambda _: {"notices": notices})
    assert words not in write_text(cluster(), language)
    after_loss = Notification("prod", "n0", ALL_CLEAR, Situation("reduced", ("node-absent on n1",)), "")
    text = message_text.write_notification_text(after_loss, cluster(), language)
    assert words in text
    assert "etcd" not in text


@pytest.mark.parametrize("reason", ADVICE)
def test_every_advice_has_a_chinese_text(reason):
    text = write_text(add_problem(cluster(), reason), "zh")
    assert ADVICE[reason].title_zh in text
    assert "{" not in text
