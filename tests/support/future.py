"""Stored values as a later version of yrnode may write them."""

FIELD = "added_later"
VALUE = {"list": [1, 2.5, None], "text": "新"}
REASON = "a-later-reason"
EVENT_TYPE = "a-later-event"
_NAMES = {"certainty": "a-later-certainty", "outcome": "a-later-outcome", "result": "a-later-result"}
_TABLES = {
    *("facts", "accepted_requests", "flags", "components", "start_s", "installed", "rollouts", "digests"),
    *(
        "stopped_components",
        "operator_requests",
        "phases",
        "groups",
        "weights_changed_at",
        "used_weights_changed_at",
        "rollback_weights_changed_at",
        "hash_seeds",
        "versions",
        "fingerprints",
        "idle_tiers",
        "coordinators",
        "key_digests",
        "replaced_keys",
        "source_keys",
    ),
}
"""Their keys are names, not fields."""


def extend(data, *, is_table=False):
    """Add a field to every record in the JSON, and give it unknown names for its reason and the like."""
    if isinstance(data, list):
        return [extend(item) for item in data]
    if not isinstance(data, dict):
        return data
    kept = {key: data[key] for key in (FIELD, "check_limits", "models") if key in data}
    result = {key: extend(item, is_table=key in _TABLES) for key, item in data.items()} | kept
    if is_table:
        return result
    if "reason" in data and "message" in data:
        result["reason"] = REASON
    return result | {key: name for key, name in _NAMES.items() if key in data} | {FIELD: VALUE}
