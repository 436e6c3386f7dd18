"""The alignment of tables."""

from yrnode.cli.table import format_table


def test_a_chinese_character_takes_two_columns():
    assert format_table(("name", "n"), [("算法组", 1), ("team", 2)]) == ["NAME    N", "算法组  1", "team    2"]
