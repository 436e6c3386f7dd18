"""Write the transcript in docs/guides/changing.md: one flag is changed on eight nodes.

`make examples` runs it: eight daemons on this machine with a real etcd and the fake vLLM, without the datasystem.
"""

from __future__ import annotations

from pathlib import Path

from ruamel.yaml import YAML

from docs.examples import READY_TIMEOUT_S, Nodes, wait_until
from yrnode.demo.stack import DemoStack

PAGE = Path(__file__).parent / "guides/changing.md"
NODE = "n5"


def record_block(page: str, name: str, nodes: Nodes, *words: str) -> str:
    """Return the page with the output of the command between the markers of this name."""
    begin, end = f"<!-- begin of {name} -->\n", f"<!-- end of {name} -->\n"
    output = nodes.run(NODE, *words).rstrip().replace("/var/lib/yrnode/new.yaml", "new.yaml")
    command = " ".join(Path(word).name for word in words)
    return (
        f"{page[: page.index(begin)]}{begin}```\n{NODE}$ yrnode {command}\n{output}\n```\n{page[page.index(end) :]}"
    )


def list_notice_kinds(nodes: Nodes) -> list[str]:
    return [notice["kind"] for notice in nodes.get_status(NODE)["config"]["notices"]]


def main() -> None:
    stack, page = DemoStack(nodes=8), PAGE.read_text("utf-8")
    data, nodes, new_file = YAML().load(stack.config), Nodes(stack), stack.dir / "new.yaml"
    data["datasystem"] = False
    del data["groups"]["serve"]["kv_connector"]
    for file, value in ((stack.config, 8), (new_file, 16)):
        data["groups"]["serve"]["args"]["max-num-seqs"] = value
        YAML().dump(data, file)
    try:
        stack.start()
        wait_until(nodes.are_ready, READY_TIMEOUT_S, "the start")
        page = record_block(page, "apply", nodes, "apply", str(new_file), "--yes")
        wait_until(lambda: list_notice_kinds(nodes) == ["flags-accepted"], READY_TIMEOUT_S, "the check of the flags")
        page = record_block(page, "status", nodes, "status")
        page = record_block(page, "rollout", nodes, "rollout", "--yes")
        wait_until(lambda: nodes.are_ready() and not list_notice_kinds(nodes), READY_TIMEOUT_S, "the rollout")
    finally:
        stack.stop()
        stack.remove()
    PAGE.write_text(page, "utf-8")


if __name__ == "__main__":
    main()
