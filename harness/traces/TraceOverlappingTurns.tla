------------------------ MODULE TraceOverlappingTurns ------------------------
\* Validates traces against OverlappingTurns; see TraceExclusiveHandoff for the
\* format. README.md describes the projection.
EXTENDS OverlappingTurns, TraceData

OfKind(kind) == {c \in 0..LastChange : c % 4 = kind}
TraceState == OfKind(0)
TraceEntries == OfKind(1)
TraceReminders == OfKind(2)
TraceMessages == OfKind(3)
TraceSymmetry == {}

TraceInit == Init

\* A method that Drop has ended runs on, without any effect.
Of(action) == IF Line.turn \in Running THEN action ELSE UNCHANGED vars

Shows(view) == Read(view) /\ Line.found = view \cap (IF Line.of = "state" THEN State ELSE Entries)

\* The actor cannot tell whether the host takes its savepoint. Later lines show that.
Methods ==
    \/ Is("Begin") /\ Begin(Line.turn, Line.interleaves, Line.job)
    \/ Is("Change") /\ Of(Change(Line.turn, Line.change) /\ (Line.change \in State => memory' \cap State = Line.state))
    \/ Is("Save") /\ Of(Save(Line.turn) \/ Fail(Line.turn))
    \/ Is("Return") /\ Of(Return(Line.turn, Line.deletes) \/ (Line.may_fail /\ Fail(Line.turn)))
    \/ Is("Fail") /\ Of(Fail(Line.turn))
    \/ Is("Read") /\ Shows(IF Line.has_waited THEN StoredView ELSE Snapshot)
    \/ Is("Reply") /\ Reply(Line.shown)

Holds(commit) ==
    /\ UNION {s.state : s \in commit} = Line.state /\ ChangesOf(commit) \ State = Line.added
    /\ (\E s \in commit : s.deletes) = Line.deletes
    /\ UNION {s.job : s \in commit} \ (IF Line.deletes THEN Reminders ELSE {}) = Line.done

Commits ==
    \/ Is("Send") /\ \E n \in DOMAIN queue : Send(n) /\ Holds(Range(wire'))
    \/ Is("Arrive") /\ Arrive
    \/ Is("Confirm") /\ Confirm
    \/ Is("Reject") /\ Reject
    \/ Is("Drop") /\ (UNCHANGED vars \/ (queue # <<>> /\ Drop(1)))
    \/ Is("End") /\ End
    \/ Is("Activate") /\ Activate /\ saved' \cap State = Line.state

TraceStep == Methods \/ Commits
=============================================================================
