"""`make drill`: injects a fault into a real cluster, and shows only what an operator would see."""
