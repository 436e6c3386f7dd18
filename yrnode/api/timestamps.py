"""Times as the JSON of the API has them, and as texts show them."""

from datetime import datetime, timezone

from yrnode.model.units import format_time_span


def format_timestamp(wall: float) -> str:
    """Format wall seconds as ISO 8601 in UTC, with milliseconds.

    A wrong clock of another node may lead to any time.
    """
    return datetime.fromtimestamp(max(0.0, wall), timezone.utc).isoformat(timespec="milliseconds")


def format_age(then: str, now: str) -> str:
    """Return the time between two ISO timestamps."""
    return format_time_span((datetime.fromisoformat(now) - datetime.fromisoformat(then)).total_seconds())


def format_local_time(then: str, now: str) -> str:
    """Format an ISO timestamp as the time of day in this host's time zone, with the date unless it is today."""
    local = datetime.fromisoformat(then).astimezone()
    today = datetime.fromisoformat(now).astimezone()
    return f"{local:%H:%M:%S}" if local.date() == today.date() else f"{local:%Y-%m-%d %H:%M:%S}"


class WallClock:
    """Converts monotonic seconds to wall time."""

    def __init__(self, now: float, wall: float) -> None:
        self.now = now
        self._offset = wall - now

    def format(self, monotonic: float) -> str:
        return format_timestamp(monotonic + self._offset)
