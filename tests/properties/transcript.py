"""Keeps the output of a run of `make properties` in a file, because a rare failure may never happen again."""

import os
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import click

from harness.cluster.processes import REPOSITORY

DIRECTORY = REPOSITORY / ".build" / "properties"
type Say = Callable[[str], None]


@contextmanager
def keep_transcript(seed: int) -> Iterator[Say]:
    """Yield a function that prints text and saves it. However the run ends, its last line names the file."""
    DIRECTORY.mkdir(parents=True, exist_ok=True)
    path = DIRECTORY / f"{time.strftime('%Y%m%d-%H%M%S')}-seed-{seed}.txt"
    with path.open("a", encoding="utf-8") as file:

        def say(text: str) -> None:
            click.echo(text, file)  # this flushes, so a run that is killed leaves its output too
            click.echo(text)

        try:
            yield say
        except click.ClickException as error:
            say(f"Error: {error.format_message()}")
            sys.exit(error.exit_code)
        except KeyboardInterrupt:
            say("\nInterrupted.")
            sys.exit(130)
        except Exception:  # noqa: BLE001 - a search that crashes is as hard to repeat as a counterexample
            say(traceback.format_exc())
            sys.exit(1)
        finally:
            click.echo(f"Saved in {os.path.relpath(path)}")
