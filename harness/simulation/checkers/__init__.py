"""Checks that a run calls in its phases: of a quiet cluster, of the recovery, and of the recorded history."""
