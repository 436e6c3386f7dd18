"""The web page: its security policy, its texts in two languages, and texts of other programs in it."""

import base64
import hashlib
import re
import shutil
import subprocess
import sys
import zipfile
from dataclasses import replace
from html.parser import HTMLParser
from pathlib import Path

import pytest

from tests.api.fake_node_handle import OK, snapshot, view
from tests.api.incident_states import KILLED, PORT_IN_USE, create_restart, emit_incident
from tests.support.pages import ROOT
from tests.support.waiting import scale
from yrnode.api import cache_stats, web_page
from yrnode.api.config_notices import NOTICES
from yrnode.api.routes import get_current_status
from yrnode.explain.incidents import chinese
from yrnode.explain.incidents.advice import ADVICE, ERROR_ADVICE, VARIANTS
from yrnode.explain.incidents.headline import ServingState
from yrnode.explain.incidents.parts import Condition
from yrnode.explain.incidents.repetition_advice import PATTERN_ADVICE, PATTERN_TEXTS
from yrnode.explain.status.cache_stats import CacheCounts, CacheHistory, CacheUse
from yrnode.explain.status.restart_timing import GROUP_PHASES
from yrnode.explain.status.single_points import RISK_TEXTS
from yrnode.model.cause import Cause, Reason
from yrnode.model.check_result import CheckStatus
from yrnode.model.event import EventType
from yrnode.model.group import Phase
from yrnode.model.incident import Certainty
from yrnode.model.lifecycle import ComponentState, Tier
from yrnode.model.rank_start import StartPhase

WEB = Path(web_page.__file__).parent / "web"
HOSTILE = "{{script}}</main></script><script>alert(1)</script>\"'><svg/onload=alert(2)>"


class TagParser(HTMLParser):
    def __init__(self):
        super().__init__()
        self.tags = []

    def handle_starttag(self, tag, attrs):
        self.tags.append((tag, dict(attrs)))


def list_tags(text):
    parser = TagParser()
    parser.feed(text)
    return parser.tags


def render(node):
    return web_page.render_page(get_current_status(node), [], node.events.list_events_after(0))


def test_the_policy_allows_only_the_pages_own_script_and_style(node):
    text, policy = render(node), web_page.build_content_policy()
    for tag in ("script", "style"):
        (content,) = re.findall(f"<{tag}>(.*?)</{tag}>", text, re.S)
        digest = base64.b64encode(hashlib.sha256(content.encode()).digest()).decode()
        assert f"{tag}-src 'sha256-{digest}'" in policy
    assert "unsafe" not in policy
    assert "default-src 'none'" in policy


def test_the_page_loads_nothing_from_other_servers(node):
    text = render(node)
    assert set(re.findall(r"https?://[^\s\"'`)]+", text)) == {"http://www.w3.org/2000/svg"}
    for tag, attributes in list_tags(text):
        assert tag not in ("link", "iframe", "object")
        assert not any(name in ("src", "style") or name.startswith("on") for name in attributes)


def test_texts_of_other_programs_add_no_elements(node):
    def render_with(text):
        cause = Cause(Reason.EXITED, text, text)
        node.state = snapshot(view("worker", Tier.CACHE, ComponentState.BACKOFF, cause=cause, checks={"health": OK}))
        event = node.events.emit("worker", EventType.STOPPING, cause)
        return [tag for tag, _ in list_tags(web_page.render_page(get_current_status(node), [], [event]))]

    assert render_with(HOSTILE) == render_with("exit code 1")


async def test_texts_of_incidents_add_no_elements(node, tcp):
    evil = {"message": HOSTILE, "detail": HOSTILE, "node": HOSTILE}
    node.state = create_restart(replace(KILLED, **evil), replace(PORT_IN_USE, reason=Reason.NODE_LOST, **evil))
    tags = [tag for tag, _ in list_tags(await (await tcp.get("/")).text())]
    assert [tags.count(tag) for tag in ("code", "script", "svg")] == [1, 1, 0]


async def test_the_snapshot_begins_with_the_headline_and_the_advice(node, tcp):
    node.state = create_restart(obstacle=PORT_IN_USE, node_count=40)
    emit_incident(node, "n1/7", EventType.INCIDENT_CLOSED)
    text = (await (await tcp.get("/")).text()).partition("<main")[2].partition("</main>")[0]
    first = "NOT SERVING.*on n1 was killed.*port 8000.*action needed"
    assert re.search(f"{first}.*Groups.*Nodes.*<td>n1<.*39 nodes.*Components.*History.*n1/7.*1 min 15 s", text)
    assert text.count("port 8000") == 1
    assert "<td>n2<" not in text


def test_the_snapshot_has_the_events_as_in_the_log(node):
    event = node.events.emit(
        "worker", EventType.STOPPING, Cause(Reason.EXITED, "was killed by SIGKILL", "", "worker")
    )
    assert event.format_line() in render(node)


def test_the_script_creates_no_html_from_texts():
    script = "".join(path.read_text() for path in WEB.glob("*.js"))
    for way in ("innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval(", "Function(", "DOMParser"):
        assert way not in script
    assert "</script" not in script


def test_each_function_that_the_scripts_use_is_defined_once():
    script = web_page._build_script()
    used = set(re.findall(r"(?<![.\w])[a-z]+[A-Z]\w*(?=\()", script))
    defined = re.findall(r"(?:function|const) (\w+)", script)
    of_browser = {"setTimeout", "clearTimeout", "setInterval", "encodeURIComponent", "matchMedia"}
    assert {name for name in used if defined.count(name) != 1} == of_browser


def list_texts_of_the_page():
    """The English texts that the scripts translate."""
    source = "".join((WEB / name).read_text() for name in web_page._SCRIPTS)
    texts = re.findall(r'\b(?:t|drawState|drawFact|drawSection)\("([^"]+)"', source)
    texts += re.findall(r'\bdrawCards\("([^"]+)"', source)
    texts += re.findall(r'\bdrawAlert\("\w+", "([^"]+)"', source)
    for choice in re.findall(r"\bt\(([^()]*\?[^()]*)\)", source):
        texts += re.findall(r'"([^"]+)"', choice)
    return set(texts) - {"pid", "{0} "}


def read_translations(name):
    if hasattr(chinese, name):
        return getattr(chinese, name)
    table = web_page._build_script().partition(f"const {name} = {{")[2].partition("};\n")[0]
    included = {k: v for other in re.findall(r"\.\.\.(\w+)", table) for k, v in read_translations(other).items()}
    return included | dict(re.findall(r'"([^"]+)": "([^"]+)"', table))


def find_placeholders(text):
    return set(re.findall(r"\{\w+\}", text))


def test_every_text_has_a_chinese_translation():
    translations, texts = read_translations("ZH"), list_texts_of_the_page()
    enums = (EventType, Reason, ComponentState, Condition, Phase, CacheUse, CheckStatus, StartPhase)
    assert {"Nodes", "recovery", "postponed", "{0} nodes", "live"} <= texts
    texts |= {value.value for enum in enums for value in enum}
    texts |= {state.name.replace("_", " ") for state in ServingState} | {*GROUP_PHASES}
    assert texts - translations.keys() == set()
    assert all(find_placeholders(text) == find_placeholders(translated) for text, translated in translations.items())
    assert read_translations("CERTAINTY_ZH").keys() == {certainty.value for certainty in Certainty}


def test_every_advice_has_a_chinese_translation_with_the_same_urgency_and_values():
    translations = read_translations("ADVICE_ZH")
    assert translations.keys() == {kind.value for kind in ADVICE}
    for kind, advice in (ADVICE | VARIANTS).items():
        translated = advice.text_zh
        assert find_placeholders(translated) == find_placeholders(advice.text), kind
        assert translated.startswith("需要处理") == advice.action_needed, kind
        assert translated.startswith("无需处理") == advice.text.startswith("no action needed"), kind


def test_the_advice_for_an_error_has_a_chinese_translation_with_the_same_values():
    translated = {form: find_placeholders(text) for form, text in read_translations("ERROR_ADVICE_ZH").items()}
    assert translated == {form: find_placeholders(text) for form, text in ERROR_ADVICE.items()}


def test_every_pattern_has_chinese_words_and_advice_with_the_same_values():
    words = {kind: find_placeholders(text) for kind, text in read_translations("PATTERNS_ZH").items()}
    assert words == {kind.value: find_placeholders(text) for kind, text in PATTERN_TEXTS.items()}
    translated = read_translations("PATTERN_ADVICE_ZH")
    found = {kind: (find_placeholders(text), text.startswith("需要处理")) for kind, text in translated.items()}
    assert found == {kind.value: (find_placeholders(a.text), a.action_needed) for kind, a in PATTERN_ADVICE.items()}


def test_every_single_point_has_a_chinese_translation_with_the_same_values():
    translated = {kind: find_placeholders(text) for kind, text in read_translations("SINGLE_POINTS_ZH").items()}
    assert translated == {
        risk.value: find_placeholders(f"{{nodes}}{t.reason}{t.cure}") for risk, t in RISK_TEXTS.items()
    }


def test_every_notice_has_a_chinese_translation_with_the_same_values():
    translated = {kind: find_placeholders(text) for kind, text in read_translations("NOTICES_ZH").items()}
    assert translated == {kind: find_placeholders(text) for kind, (text, *_) in NOTICES.items()}


@pytest.mark.parametrize(
    "table", ["ZH", "CERTAINTY_ZH", "ADVICE_ZH", "NOTICES_ZH", "SINGLE_POINTS_ZH", "PATTERNS_ZH", "PATTERN_ADVICE_ZH"]
)
def test_chinese_texts_have_full_width_punctuation(table):
    assert [text for text in read_translations(table).values() if re.search(r"[,;:()!?]|\.$", text)] == []


def luminance(colour):
    whole = colour if len(colour) == 7 else "#" + "".join(c * 2 for c in colour[1:])
    parts = [int(whole[i : i + 2], 16) / 255 for i in (1, 3, 5)]
    linear = [c / 12.92 if c <= 0.04045 else ((c + 0.055) / 1.055) ** 2.4 for c in parts]
    return 0.2126 * linear[0] + 0.7152 * linear[1] + 0.0722 * linear[2]


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_texts_have_enough_contrast(scheme):
    blocks = re.findall(r":root \{([^}]*--bg[^}]*)\}", (WEB / "page.css").read_text())
    colours = dict(re.findall(r"--(\w+): (#\w+);", blocks[scheme == "dark"]))
    for text in ("text", "soft", "good", "warn", "bad", "wait", "idle", "two"):
        for back in ("bg", "card", "tint"):
            a, b = sorted((luminance(colours[text]), luminance(colours[back])), reverse=True)
            assert (a + 0.05) / (b + 0.05) >= 4.5, (text, back)


def test_a_series_has_the_rates_between_two_points():
    history = CacheHistory()
    for i in range(40):
        history.add_sample(
            "rank/serve/0", "life", CacheCounts(100.0 * i, 50.0 * i, 50.0 * i, 10.0 * i), 1000.0 + 5 * i
        )
    (points,) = cache_stats.build_cache_series(history, 1200.0).values()
    assert [p[0] for p in points[:2]] == [190.0, 180.0]
    assert {tuple(p[1:]) for p in points} == {(0.5, 0.2, 0.6)}
    history.add_sample("rank/serve/1", "life", CacheCounts(), 1000.0)
    assert cache_stats.build_cache_series(history, 1200.0)["rank/serve/1"] == []


def test_a_series_has_no_rates_without_requests():
    history = CacheHistory()
    for i in range(4):
        history.add_sample("r", "life", CacheCounts(7.0, 7.0), 10.0 * i)
    assert [p[1:] for p in cache_stats.build_cache_series(history, 30.0)["r"]] == [[None] * 3] * 3


@pytest.mark.slow
def test_the_wheel_contains_the_page(tmp_path):
    words = [sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "-w", str(tmp_path), str(ROOT)]
    subprocess.run(words, check=True, timeout=scale(110))
    (wheel,) = tmp_path.glob("*.whl")
    names = set(zipfile.ZipFile(wheel).namelist())
    assert {f"yrnode/api/web/{p.name}" for p in WEB.iterdir()} <= names
    shutil.rmtree(tmp_path)
