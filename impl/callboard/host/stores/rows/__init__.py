"""How the runtime's own records are kept in an actor's reminders and entries, so that they commit with its turn."""
