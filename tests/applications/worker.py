"""Web worker entry point: loads the application named in APPLICATION, with the seeded bug named in BUG."""

import os
from contextlib import ExitStack

from gunicorn.util import import_app

from callboard.cli.dependent import exit_with_parent

exit_with_parent(os.getppid())  # workers of uvicorn outlive a server that is killed
broken = ExitStack()
if os.environ["BUG"]:
    from harness.seeded_bugs import BUGS, inject_bug

    broken.enter_context(inject_bug(BUGS[os.environ["BUG"]]))

app = import_app(os.environ["APPLICATION"])
