"""The old environment variables, and the old fields in the journal."""

from collections.abc import Mapping

from yrnode.compat.deprecated import names


def add_component_variables(marks: dict[str, str]) -> dict[str, str]:
    """Add the old names to `marks`, the variables that yrnode gives to every component."""
    token = marks["YRNODE_TOKEN"]
    # `yrnode render` has a placeholder for the token.
    generations = token.split(".")[:2] if "." in token else [token, token]
    return marks | dict(zip(names.COMPONENT_VARIABLES, (marks["YRNODE_STATE_DIR"], *generations), strict=True))


def translate_daemon_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment with the new names of the daemon's old variables added.

    The first process of a container is not replaced in an upgrade, and still sets the old variable.
    """
    return {new: environ[old] for old, new in names.DAEMON_VARIABLES.items() if old in environ} | dict(environ)


def add_journal_fields(fields: dict[str, str]) -> dict[str, str]:
    return fields | {
        old: names.EVENT_TYPES.get(fields[new], fields[new]) for old, new in names.JOURNAL_FIELDS.items()
    }
