"""Times as the JSON of the API has them."""

from datetime import datetime, timezone


def format_timestamp(wall: float) -> str:
    """Wall seconds as ISO 8601 in UTC, with milliseconds. A wrong clock of another node may lead to any time."""
    return datetime.fromtimestamp(max(0.0, wall), timezone.utc).isoformat(timespec="milliseconds")


class WallClock:
    """Converts monotonic seconds to wall time."""

    def __init__(self, now: float, wall: float) -> None:
        self.now = now
        self._offset = wall - now

    def format(self, monotonic: float) -> str:
        return format_timestamp(monotonic + self._offset)
