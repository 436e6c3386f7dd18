"""A revision that the last release has stored has the same ID, values, commands and environments today."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from tests.support.pages import ROOT
from tests.support.releases import LAST_RELEASE, build_checkout, build_release
from tests.support.waiting import scale
from yrnode.config.vllm_switches import ON_BY_DEFAULT
from yrnode.model.revision import READINGS

pytestmark = pytest.mark.timeout(400)

EACH_CONVERSION = """\
cluster: c
nodes: {a: {address: 10.0.0.1}}
groups:
  serve:
    ranks: {a: 1}
    model: /models/m/
    args:
      served-model-name: [m, True]
      config: /missing.yaml
      enable-chunked-prefill: true
      trust-remote-code: no
      enforce-eager: "true"
      additional-config: {a: yes, b: [off]}
      compilation-config.use_inductor: false
    env: {A: True, B: "/x:$B"}
    nodes: {a: {args: {%s}}}
services: {s: {nodes: [a], argv: [/bin/prog, FALSE, 1.10]}}
""" % ", ".join(f"{flag}: false" for flag in sorted(ON_BY_DEFAULT))  # noqa: UP031
OLD_KEYS = """\
cluster: c
nodes: {a: {address: 10.0.0.1}}
datasystem: {args: {unix_domain_socket_dir: /sockets}}
groups: {serve: {ranks: {a: 1}, port: 8001, model: /m, kv_connector: {ascend_store: {}}}}
router: {kind: vllm-router, node: a, group: serve}
checks: {worker.key: {period: 7s}}
"""


def list_published_files(source):
    pages = "".join(page.read_text() for page in sorted(source.glob("docs/**/*.md")))
    examples = [example.read_text() for example in sorted(source.glob("config/*.yaml"))]
    return examples + re.findall(r"^```yaml\n(cluster:.*?)^```", pages, re.MULTILINE | re.DOTALL)


def render_revisions(python, source, file):
    """The directories of the installation are replaced, because each version names its own."""
    command = [python, "-I", Path(__file__).with_name("render_files.py"), file]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=scale(300)).stdout
    return json.loads(output.replace(str(Path(python).parent), "BIN").replace(str(source), "SOURCE"))


def remove_new_keys(values, earlier):
    if not (isinstance(values, dict) and isinstance(earlier, dict)):
        return values
    return {key: remove_new_keys(value, earlier[key]) for key, value in values.items() if key in earlier}


def test_a_stored_revision_of_each_reading_renders_as_in_the_last_release(tmp_path):
    release = build_release(LAST_RELEASE)
    source = release.parent.resolve() / "source"
    texts = [EACH_CONVERSION, OLD_KEYS, *list_published_files(source)]
    assert len(texts) > 10
    revisions = [{"text": text, "reading": reading} for text in texts for reading in READINGS]
    file = tmp_path / "revisions.json"
    file.write_text(json.dumps(revisions))
    old = render_revisions(release / "python", source, file)
    new = render_revisions(build_checkout() / "python", ROOT, file)
    assert [found["error"] for found in old if "error" in found] == []
    assert len({str(found["commands"]) for found in old[:3]}) == 3
    for revision, expected, found in zip(revisions, old, new, strict=True):
        assert found["id"] == expected["id"]
        router = expected["values"]["router"]
        if router and router["relay"] is None and router["kind"] != "command":
            # Delete in 0.9.0: the last release runs this router without a relay.
            assert found["values"]["router"]["relay"]
        else:
            assert remove_new_keys(found["values"], expected["values"]) == expected["values"], revision
            assert found["commands"] == expected["commands"], revision
