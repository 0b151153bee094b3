"""The command-line entry point."""

from harness.modelcheck.cli import main
from harness.modelcheck.execute import interrupt_on_termination

if __name__ == "__main__":
    interrupt_on_termination()
    main()
