---------------------------- MODULE TraceLentLease ----------------------------
\* Validates traces against LentLease; see TraceExclusiveHandoff for the format.
\* README.md describes the projection.
EXTENDS LentLease, TraceData

TraceClients == 1..ClientCount
TraceConnections == 1..ConnectionCount

TraceInit == Init

Poll == [from |-> Line.c, life |-> Line.life, seen |-> Line.seen, holding |-> Line.holding, isOpen |-> Line.isOpen]

Host ==
    \/ Is("Renew") /\ Line.left <= Lease /\ Renew(Line.left)
    \/ Is("Accept") /\ Accept /\ token' = Line.fence
    \/ Is("Withdraw") /\ Withdraw
    \/ Is("Release") /\ Release
    \/ Is("Abandon") /\ Abandon

Lender ==
    \/ Is("IssueToken") /\ IssueToken(Line.c)
    \/ Is("RecvPoll") /\ Poll \in polls /\ RecvPoll(Poll, Line.k)
    \/ /\ Is("SendReply") /\ SendReply(Line.k, Line.offer, Line.left, Line.valid)
       /\ number' = Line.number /\ (Line.offer # "nothing" => Line.fence = tenure)
    \/ Is("ObserveDeath") /\ ObserveDeath
    \/ Is("EndSession") /\ EndSession

Client ==
    \/ Is("SendPoll") /\ SendPoll(Line.c)
    \/ /\ Is("RecvReply") /\ \E r \in replies : r.number = Line.number /\ RecvReply(Line.c, r)
       /\ service'[Line.c].fence = Line.fence /\ service'[Line.c].validLeft = Line.left
    \/ Is("Drop") /\ Drop(Line.c)

Environment ==
    \/ Is("Tick") /\ Tick(Line.gain, [c \in Clients |-> IF c <= Len(Line.gains) THEN Line.gains[c] ELSE 0])
    \/ Is("Die") /\ Die(Line.c)
    \/ Is("Restart") /\ Restart
    \/ Is("ServeElsewhere") /\ ServeElsewhere /\ issued' = Line.fence

TraceStep == Host \/ Lender \/ Client \/ Environment
=============================================================================
