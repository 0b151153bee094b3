"""The command line: ``python -m harness.traces``."""

from harness.traces.traces import traces

if __name__ == "__main__":
    traces(prog_name="python -m harness.traces")
