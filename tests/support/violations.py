"""Gives every failure of a generated test the name of a rule."""

import traceback

from harness.checkers.violation import PropertyViolation


def name_violation(error: Exception, rule: str) -> PropertyViolation:
    """Return a failure as a violation. A plain assertion breaks `rule`, and any other exception is unexpected."""
    if isinstance(error, PropertyViolation):
        return error
    if isinstance(error, AssertionError):
        place = "".join(traceback.format_tb(error.__traceback__, limit=-1))
        return PropertyViolation(rule, f"{str(error).removeprefix(f'{rule}: ') or 'an assertion fails'}\n{place}")
    return PropertyViolation("NoUnexpectedErrors", f"{error!r}\n{''.join(traceback.format_exception(error))}")
