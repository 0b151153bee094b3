"""Documents that several authors edit, with optimistic concurrency control."""

from pydantic import BaseModel

from callboard.host import Actor, method, persistent


class Text(BaseModel):
    revision: int = 0
    lines: list[str] = []


class Edit(BaseModel):
    """A line to insert, and its position in the revision that the author read."""

    revision: int
    at: int
    line: str


class Document(Actor):
    text = persistent(Text)

    @method
    async def edit(self, edit: Edit) -> int | None:
        """Insert a line, and return the new revision; None if another author has changed the text meanwhile."""
        if edit.revision != self.text.revision:
            return None
        self.text.lines.insert(edit.at, edit.line)
        self.text.revision += 1
        return self.text.revision

    @method
    async def read(self) -> Text:
        return self.text
