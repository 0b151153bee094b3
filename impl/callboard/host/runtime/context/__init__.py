"""What an actor uses through `self.context`: its transaction, timers and background tasks."""
