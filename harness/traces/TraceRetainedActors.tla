------------------------- MODULE TraceRetainedActors -------------------------
\* Validates traces against RetainedActors and the lemmas of its proof; see
\* TraceExclusiveHandoff for the format. README.md describes the projection.
EXTENDS RetainedProof, TraceData

\* Nobody owns the slot in version 1, and whenever no host is eligible.
Nobody == 0
TraceHosts == 0..HostCount

TraceInit ==
    /\ version = 1 /\ members = Hosts
    /\ owner = [v \in Versions |-> Nobody] /\ since = [v \in Versions |-> 1] /\ pending = [v \in Versions |-> {}]
    /\ table = [h \in Hosts |-> 1] /\ alive = [h \in Hosts |-> TRUE]
    /\ grant = [h \in Hosts |-> [p \in Parts |-> 0]] /\ reported = [h \in Hosts |-> [p \in Parts |-> 0]]

PendingIs == pending'[version'] \ {Nobody} = Line.pending

Server ==
    \/ Is("Move") /\ Move(Line.h) /\ PendingIs
    \/ Is("Remove") /\ Remove(Line.h)
    \/ Is("Confirm") /\ Confirm /\ PendingIs
    \/ Is("GoneForCertain") /\ GoneForCertain(Line.h) /\ PendingIs

\* The specification allows what the renewal releases, and the host has a grant for what it keeps.
ReportIs(h) ==
    \A p \in Parts : IF p \in Line.kept THEN grant[h][p] # 0 ELSE reported'[h][p] = table[h]

Host ==
    \/ Is("Install") /\ Install(Line.h) /\ table'[Line.h] = Line.v /\ owner[Line.v] = Line.owner
    \/ Is("Serve") /\ Serve(Line.h, Line.part, Line.v)
    \/ Is("Release") /\ Release(Line.h, Line.part)
    \/ Is("Report") /\ (Report(Line.h) \/ UNCHANGED vars) /\ ReportIs(Line.h)
    \/ Is("Lapse") /\ Lapse(Line.h)
    \/ Is("Die") /\ Die(Line.h)

TraceStep == Server \/ Host
=============================================================================
