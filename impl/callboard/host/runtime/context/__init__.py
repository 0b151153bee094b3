"""What an actor uses through `self.context`: its state, timers and background tasks."""
