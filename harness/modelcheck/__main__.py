"""The command-line entry point."""

import signal

from harness.modelcheck.cli import main

if __name__ == "__main__":
    # TLC runs in separate process groups, so treat SIGTERM like Ctrl-C to make sure that they are killed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # nohup ignores it
        signal.signal(signal.SIGHUP, signal.default_int_handler)
    main()
