"""List the differences between this node and another one: versions, images and models."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from yrnode.model.cluster import NodeRegistration
from yrnode.model.grouping import group_pairs
from yrnode.model.message import Message
from yrnode.model.text import shorten_names


def compare_nodes(own: NodeRegistration, other: NodeRegistration) -> list[str]:
    """Return one line for each difference. A value that only one node reports is not one."""
    values = [("version", other.version, own.version), ("protocol", other.protocol_version, own.protocol_version)]
    there, here = other.health.revisions, own.health.revisions
    images = (there.image_id, here.image_id) if there.image == here.image else (there.image, here.image)
    if all(images):
        values.append(("image", *images))
    values += [(name, other.facts.get(name, value), value) for name, value in own.facts.items()]
    return [
        Message("{} {} instead of {}", "{} 为 {}，本节点为 {}", name, theirs, ours)
        for name, theirs, ours in values
        if theirs != ours
    ]


def find_odd_nodes(facts: Mapping[str, Mapping[str, str]]) -> Iterator[tuple[str, str]]:
    """Yield a node and a line for each of its facts that differs from the most frequent value. `facts`: by node."""
    for name in dict.fromkeys(name for values in facts.values() for name in values):
        nodes = group_pairs((values[name], node) for node, values in facts.items() if name in values)
        usual = max(nodes, key=lambda value: len(nodes[value]))
        others = shorten_names(nodes.pop(usual))
        for value, odd in nodes.items():
            yield from (
                (
                    node,
                    Message("{0} is {1}, but {2} on {3}", "{0} 为 {1}，而 {3} 上为 {2}", name, value, usual, others),
                )
                for node in odd
            )
