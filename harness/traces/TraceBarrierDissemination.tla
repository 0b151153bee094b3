-------------------- MODULE TraceBarrierDissemination --------------------
\* Validates traces against BarrierDissemination; see TraceExclusiveHandoff for
\* the format. As in the code, a batch is proposed first and commits later.
\* The leader is the real one, and the hosts follow the specification. Each
\* order's stream, version and table are compared. README.md has the projection.
EXTENDS BarrierDissemination, TraceData

TraceHosts == 1..HostCount
TraceOwner(t, k) == CHOOSE h \in t : Cardinality({g \in t : g < h}) = k % Cardinality(t)

By(name) == Is(name) /\ Line.i \in Hosts

TraceInit == Init

\* This acknowledgement is the next that the leader receives from h.
Hears(h) ==
    /\ stream[h] # 0
    /\ net[h][stream[h]].up # <<>>
    /\ Head(net[h][stream[h]].up) = [op |-> Line.op, v |-> Line.v]

Server ==
    \/ By("Attach") /\ Attach(Line.i) /\ stream'[Line.i] = Line.s
    \/ By("StreamEnds") /\ stream[Line.i] = Line.s /\ StreamEnds(Line.i)
    \/ By("GiveUp") /\ GiveUp(Line.i)
    \/ Is("GraceEnds") /\ unseen = Line.m /\ GraceEnds
    \/ Is("ProposeBatch") /\ ProposeBatch /\ batch' = [join |-> Line.j, leave |-> Line.d]
    \/ Is("BatchFails") /\ BatchFails
    \/ Is("StartRound") /\ StartRound /\ version' = Line.v /\ members' = Line.m /\ Participants' = Line.p
    \/ By("Push") /\ Push(Line.i) /\ version = Line.v /\ members = Line.m
    \/ By("RecvAck") /\ Hears(Line.i) /\ RecvAck(Line.i)
    \/ Is("Advance") /\ phase = Line.op /\ version = Line.v /\ Advance
    \/ /\ Is("RoundTimeout")
       /\ version = Line.v
       /\ RoundTimeout
       /\ Line.c = {h \in Hosts : stream[h] # 0 /\ stream'[h] = 0}
    \/ Is("NewLeader") /\ NewLeader /\ version' = Line.v /\ members' = Line.m

Host ==
    \/ By("Start") /\ Start(Line.i)
    \/ By("Connect") /\ Connect(Line.i) /\ session'[Line.i] = Line.s
    \/ By("SessionEnds") /\ session[Line.i] = Line.s /\ SessionEnds(Line.i)
    \/ By("RecvLock") /\ RecvLock(Line.i) /\ took'[Line.i] = <<Line.s, "lock", Line.v>> /\ locked'[Line.i] = Line.b
    \/ /\ By("RecvUpdate")
       /\ RecvUpdate(Line.i)
       /\ took'[Line.i] = <<Line.s, "update", Line.v>>
       /\ installed'[Line.i] = Line.n /\ table'[Line.i] = Line.m
    \/ /\ By("RecvUnlock")
       /\ RecvUnlock(Line.i)
       /\ took'[Line.i] = <<Line.s, "unlock", Line.v>>
       /\ locked'[Line.i] = Line.b

Around ==
    \/ By("Crash") /\ Crash(Line.i)
    \/ By("Break") /\ Break(Line.i) /\ Line.s \in DOMAIN net[Line.i]
       /\ net[Line.i][Line.s].open /\ ~net'[Line.i][Line.s].open

TraceStep == Server \/ Host \/ Around
=============================================================================
