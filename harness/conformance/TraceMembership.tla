-------------------------- MODULE TraceMembership --------------------------
(* Is a trace of the implementation a behaviour of Membership?  As in        *)
(* TraceExclusiveHandoff, a line names an action and what was so after it.   *)
(* Commands and sessions of all traces of a run are numbered together, so    *)
(* that they share SessionOf, SeqOf and BatchOf; README.md says how real     *)
(* traces are projected to this.                                             *)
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
