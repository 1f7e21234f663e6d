"""Compares the output that a page shows with the real one.

`...` stands for any text, `node17` for any host name, and line breaks may differ. Integers must be
equal. Other numbers may differ by what another processor's rounding does to a short training run.
"""

import re

NUMBER = r"-?\d+(?:,\d{3}(?!\d|\.\d+,))*(?:\.\d+)?(?:e[-+]?\d+)?"
TOKEN = re.compile(rf"(node\d+|\s+|{NUMBER})")
TOLERANCE = 0.05  # relative
SCORE_TOLERANCE = 0.01  # of an accuracy or an r2, for which 5 % would be far too much
# The numbers in these phrases depend on the machine or on timing, and so match any number.
VARYING = (
    r"\b471[12]\b",  # job ids
    r"\d{4}-\d\d-\d\dT[\d:.]+Z|since \d\d:\d\d:\d\d",  # clock times
    r"\d+\.\d+ s\b",  # measured durations
    r"\d+ % (of their speed|longer)",
    r"(Open MPI|h5py|HDF5) [\d.]+",
    r"within \de-\d+",  # rounding errors
    r"on rank \d: deadlock",  # the rank that notices it first
)


def to_float(text):
    return float(text.replace(",", ""))


def are_close(shown, actual, *, is_percentage=False):
    """Return whether two printed numbers agree."""
    if not re.search("[.e]", shown + actual):
        return shown == actual
    expected, difference = to_float(shown), abs(to_float(shown) - to_float(actual))
    allowed = TOLERANCE * abs(expected)
    if is_percentage:
        allowed = 100 * SCORE_TOLERANCE
    elif 0.9 <= expected <= 1:
        allowed = SCORE_TOLERANCE
    # A result may lie on the border between two roundings of its last digit.
    if digits := re.fullmatch(r"-?[\d,]+\.(\d+)(?:e(.+))?", shown):
        allowed = max(allowed, 1.01 * 10.0 ** (int(digits[2] or 0) - len(digits[1])))
    return difference <= allowed


def compile_part(part, varying):
    """Return a pattern for a text without `...`, and for each of its groups, what is shown."""
    spans = [range(*match.span()) for match in re.finditer("|".join(varying), part)]
    pattern, numbers, position = "", [], 0
    for index, token in enumerate(TOKEN.split(part)):
        start, position = position, position + len(token)
        if index % 2 == 0:
            pattern += re.escape(token)
        elif token.startswith("node"):
            pattern += r"[\w.-]+"
        elif token.isspace():
            pattern += r"\s+"
        elif any(start in span for span in spans):
            pattern += NUMBER
        else:
            pattern += rf"(?<!\d,)({NUMBER})" if start == 0 else f"({NUMBER})"
            numbers.append((token, part[position:].lstrip().startswith("%")))
    return re.compile(rf"(?<!\d){pattern}" if part[:1].isdigit() else pattern), numbers


def find_part(part, output, start, varying):
    """Return the end of the first agreeing match, or None and the matches with other numbers."""
    pattern, numbers = compile_part(part, varying)
    others = []
    while match := pattern.search(output, start):
        pairs = zip(numbers, match.groups(), strict=True)
        if all(are_close(shown, text, is_percentage=flag) for (shown, flag), text in pairs):
            return match.end(), []
        others.append(match[0])
        start = match.start() + 1
    return None, others


def find_difference(shown, output, varying=()):
    """Describe the first part of `shown` that `output` lacks; return "" if there is none.

    Args:
        varying: Patterns to add to `VARYING`.
    """
    position = 0
    for part in filter(None, re.split(r"\s*\.\.\.\s*", shown.strip())):
        position, others = find_part(part, output, position, (*VARYING, *varying))
        if position is None:
            return f"the page shows\n{part}\nbut the output has\n" + (
                "\nor\n".join(others[:5]) or "no such text after the previous part"
            )
    return ""
