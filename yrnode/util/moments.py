"""Points in time, as people type them and as programs write them at the beginning of a log line."""

from __future__ import annotations

import contextlib
import re
import unicodedata
from collections.abc import Mapping
from datetime import date, datetime, time, timedelta, timezone, tzinfo

from yrnode.model.units import parse_time_span

DAY_S = 24 * 3600
MAX_MOMENT = 32503680000.0
"""The year 3000. A later time may have no date in another time zone."""
_MONTHS = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")
_MAX_YEARS_TO_LEAP_DAY = 8

_DATE = r"(?:(?P<year>\d{4})[-/])?(?P<month>\d\d?)[-/](?P<day>\d\d?)"
_CLOCK = r"(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?"
_OFFSET = r"[+-]\d\d?(?::?[0-5]\d)?"
_ZONE = rf"(?: ?(?P<zone>Z|(?:UTC|GMT)(?:{_OFFSET})?|{_OFFSET}))?"
_COMPACT_DATE = r"(?P<year>\d{4})(?P<month>\d\d)(?P<day>\d\d)"
_TIME_OF_DAY = re.compile(_CLOCK + _ZONE, re.ASCII)
_TYPED_FORMS = (
    _TIME_OF_DAY,
    re.compile(rf"{_DATE}(?:[T _-]{_CLOCK}{_ZONE})?", re.ASCII),
    re.compile(rf"{_DATE}[T ](?P<hour>\d\d){_ZONE}", re.ASCII),
    # As in the name of a support archive.
    re.compile(rf"{_COMPACT_DATE}T(?P<hour>\d\d)(?P<minute>\d\d)(?P<second>\d\d)?{_ZONE}", re.ASCII),
)

# Only these may precede a line's stamp, so that a date in a message is not taken for it.
_LINE_PREFIX = (
    r"(?:\([^()]{1,80}\) ?|\[[A-Za-z][^]]{0,40}\]:? ?|[A-Z]{4,8}:? +|\d+:[A-Z] "
    r'|\{(?:"level":"\w+",)?"(?:ts|time|timestamp)":"){0,5}\[?'
)
_MONTH_NAME = rf"(?P<month>{'|'.join(_MONTHS)})"
_STAMP_FORMS = tuple(
    re.compile(_LINE_PREFIX + form, re.ASCII)
    for form in (
        # vLLM, etcd, the datasystem, CANN, the routers and the relay
        rf"{_DATE}[T -]{_CLOCK}(?: ?(?P<zone>Z\b|UTC\b|[+-]\d\d:?[0-5]\d\b))?",
        # glog and PyTorch
        rf"[IWEF](?P<year>\d{{4}})?(?P<month>\d\d?)(?P<day>\d\d) {_CLOCK}",
        # keepalived and syslog
        rf"(?:[A-Z][a-z][a-z] )?{_MONTH_NAME} +(?P<day>\d\d?) {_CLOCK}",
        # Redis
        rf"(?P<day>\d\d?) {_MONTH_NAME} (?P<year>\d{{4}}) {_CLOCK}",
    )
)


def parse_typed_time(text: str, now: float) -> float:
    """Convert a time ago, a time of day or a date to seconds since the epoch. Raises ValueError.

    A time without a zone is in that of this process. Without a day or a year, it is the latest such time.
    """
    text = _normalize(text)
    for form in _TYPED_FORMS:
        if found := form.fullmatch(text):
            return _resolve(found.groupdict(), now)
    return now if text == "NOW" else now - parse_time_span(text.removesuffix(" AGO"))


def is_time_of_day(text: str) -> bool:
    """Whether the text is a time without a date."""
    return bool(_TIME_OF_DAY.fullmatch(_normalize(text)))


def is_date(text: str) -> bool:
    """Whether the text is a date without a time."""
    return bool(re.fullmatch(_DATE, _normalize(text)))


def find_line_time(line: str, written_before: float) -> float | None:
    """Return the time with which a log line begins, if any. `written_before` provides a missing year."""
    for form in _STAMP_FORMS:
        if found := form.match(line):
            with contextlib.suppress(ValueError):
                return _resolve(found.groupdict(), written_before)
    return None


def _normalize(text: str) -> str:
    """Replace the full-width characters of a Chinese keyboard, and remove needless spaces."""
    return " ".join(unicodedata.normalize("NFKC", text).upper().split())


def _resolve(fields: Mapping[str, str | None], now: float) -> float:
    zone = _parse_zone(fields.get("zone"))
    hour, minute, second = (int(fields.get(name) or 0) for name in ("hour", "minute", "second"))
    microsecond = int((fields.get("fraction") or "")[:6].ljust(6, "0"))
    clock = time(hour, minute, second, microsecond, zone)
    today = datetime.fromtimestamp(now, zone).date()
    month_text = fields.get("month")
    if not month_text:
        moment = datetime.combine(today, clock)
        return (moment if moment.timestamp() <= now else moment - timedelta(days=1)).timestamp()
    month = _MONTHS.index(month_text) + 1 if month_text in _MONTHS else int(month_text)
    day = int(fields["day"] or 0)
    year = fields.get("year")
    chosen = date(int(year), month, day) if year else _find_latest_date(month, day, today)
    return datetime.combine(chosen, clock).timestamp()


def _find_latest_date(month: int, day: int, today: date) -> date:
    # A host in another time zone may have written the date of tomorrow.
    limit = today + timedelta(days=1)
    for year in range(limit.year, limit.year - _MAX_YEARS_TO_LEAP_DAY - 1, -1):
        with contextlib.suppress(ValueError):
            if (found := date(year, month, day)) <= limit:
                return found
    raise ValueError(f"no year has the day {month}-{day}")


def _parse_zone(text: str | None) -> tzinfo | None:
    if not text:
        return None
    found = re.search(r"([+-])(\d\d??):?(\d\d)?$", text)
    if not found:
        return timezone.utc
    offset = timedelta(hours=int(found[2]), minutes=int(found[3] or 0))
    return timezone(offset if found[1] == "+" else -offset)
