-------------------------- MODULE TraceMembership --------------------------
\* Validates traces against Membership; see TraceExclusiveHandoff for the format.
\* Commands and sessions are numbered across a batch of traces, so that all
\* share SessionOf, SeqOf and BatchOf. README.md describes the projection.
EXTENDS Membership, TraceData

TraceCommands == 1..Len(CommandSessions)
TraceSessions == 1..SessionCount
TraceReads == 1..ReadCount
TraceHosts == 1..HostCount
TraceGenerations == 1..GenerationCount
TraceSessionOf(c) == CommandSessions[c]
TraceSeqOf(c) == CommandSequences[c]
TraceBatchOf(c) == [join |-> CommandJoins[c], leave |-> CommandLeaves[c]]

TraceInit == Init

TableIs == table'.gen = Line.g /\ table'.version = Line.v /\ table'.issued = Line.n
           /\ table'.members = Line.m
           /\ Cardinality(table'.applied) = Line.a /\ Cardinality(table'.expired) = Line.x

Clients ==
    \/ Is("Call") /\ Line.c \in Commands /\ Call(Line.c)
    \/ Is("Reply") /\ Reply(Line.c)
    \/ Is("ReadCall") /\ Line.r \in Reads /\ ReadCall(Line.r)
    \/ Is("ReadReply") /\ ReadReply(Line.r) /\ got'[Line.r].gen = Line.g /\ got'[Line.r].version = Line.v
       /\ got'[Line.r].members = Line.m
       /\ Cardinality(got'[Line.r].applied) = Line.a /\ Cardinality(got'[Line.r].expired) = Line.x

State ==
    \/ Is("Apply") /\ Line.c \in Commands /\ Apply(Line.c) /\ TableIs
    \/ Is("Expire") /\ Line.s \in Sessions /\ Expire(Line.s)
    \/ Is("Restore") /\ Restore(Line.g) /\ TableIs

TraceStep == Clients \/ State
=============================================================================
