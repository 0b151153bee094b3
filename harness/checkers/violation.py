"""The exception that checkers of simulations and model networks raise."""


class PropertyViolation(AssertionError):
    """The property `name` was violated."""

    def __init__(self, name: str, text: str) -> None:
        super().__init__(f"{name}: {text}")
        self.name = name
        self.text = text
