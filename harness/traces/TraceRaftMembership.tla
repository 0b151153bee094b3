------------------------ MODULE TraceRaftMembership ------------------------
\* Validates the embedded engine's traces against RaftMembership; see
\* TraceExclusiveHandoff for the format. Entries are opaque to the engine, so
\* all but a leader's first are modeled as read barriers. TraceMembership
\* checks command semantics. README.md describes the projection.
EXTENDS RaftMembership, TraceData

TraceReads == {ReadNames[i] : i \in 1..Len(ReadNames)}
TraceSessionOf(c) == c
TraceSeqOf(c) == 1
TraceBatchOf(c) == [join |-> {}, leave |-> {}]
Engine == TRUE

By(name) == Is(name) /\ Line.r \in Replicas
Me == Line.r

TraceInit == Init

\* An acknowledged entry must be durable and match the leader's. A repeat is a stuttering step.
Confirms ==
    /\ term[Me] = Line.e
    /\ \/ Log!Confirmation(Line.e, Me, Line.n) \in confirmed /\ UNCHANGED vars
       \/ /\ Log!Confirmation(Line.e, Me, Line.n) \notin confirmed
          /\ RecvAppend(Me, Line.n)
          /\ Log!Confirmation(Line.e, Me, Line.n) \in confirmed'

Replica ==
    \/ By("Timeout") /\ Timeout(Me) /\ term'[Me] = Line.e
    \/ By("GrantVote") /\ Line.c \in Replicas /\ GrantVote(Me, Line.c) /\ term'[Me] = Line.e
    \/ By("RejectVote") /\ (\E c \in Replicas : RejectVote(Me, c)) /\ term'[Me] = Line.e
    \/ By("BecomeLeader") /\ BecomeLeader(Me) /\ term[Me] = Line.e /\ Len(log'[Me]) = Line.n
    \/ /\ By("RecvAppend")
       /\ RecvAppend(Me, Line.n)
       /\ term'[Me] = Line.e
       /\ Len(log'[Me]) = Line.n /\ log'[Me][Line.n].term = Line.t /\ log'[Me][Line.n].what = Line.w
    \/ By("Confirms") /\ Confirms
    \/ By("Sync") /\ Sync(Me) /\ Len(synced'[Me]) = Line.n
    \/ By("Apply") /\ Apply(Me) /\ applied'[Me] = Line.n /\ log[Me][Line.n].what = Line.w
    \/ By("AppendBarrier") /\ Line.w \in Reads /\ AppendBarrier(Me, Line.w) /\ Len(log'[Me]) = Line.n
                           /\ term[Me] = Line.e
    \/ By("ReadReply") /\ Line.w \in Reads /\ ReadReply(Me, Line.w)

Around ==
    \/ Is("ReadCall") /\ Line.w \in Reads /\ ReadCall(Line.w)
    \/ By("Kill") /\ Kill(Me)
    \/ By("LosePower") /\ LosePower(Me) /\ Len(log'[Me]) = Line.n

TraceStep == Replica \/ Around
=============================================================================
