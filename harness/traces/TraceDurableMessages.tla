------------------------- MODULE TraceDurableMessages -------------------------
\* Validates traces against DurableMessages; see TraceExclusiveHandoff for the
\* format. README.md describes the projection.
EXTENDS DurableMessages, TraceData

TraceInit == Init

Sender ==
    \/ Is("Send") /\ Send(Line.last - Line.first + 1) /\ sent + 1 = Line.first
    \/ Is("StoreSend") /\ (\E c \in sends : c.last = Line.last /\ StoreSend(c)) /\ rows' = Line.rows
    \/ Is("Settle") /\ Settle /\ (Line.stored = (sent = unconfirmed))
    \/ Is("Call") /\ Call(Line.m)
    \/ Is("Offer") /\ Offer(Line.p, Line.m)
    \/ Is("DropMessage") /\ DropMessage(Line.m)

\* A method does not learn whether its message is a follower.
Receiver ==
    \/ Is("Run") /\ Run(Line.m)
    \/ Is("StoreRun") /\ StoreRun(Line.m) /\ received' = Line.received /\ rows' = Line.rows
    \/ Is("Admit") /\ \E p \in {0, Latest} : Admit(p, Line.m)
    \/ Is("Begin") /\ (\E p \in {0, Latest} : Begin(p, Line.m)) /\ queue' = Append(queue, Line.m)
    \/ Is("Fail") /\ (IF Line.m \in Range(queue) THEN Latest = Line.m /\ Fail(Len(queue)) ELSE UNCHANGED vars)
    \/ Is("Share") /\ Share(Len(Line.run)) /\ runs' = {Line.run}
    \/ Is("Confirm") /\ Confirm
    \/ Is("Reject") /\ Reject
    \/ Is("Reactivate") /\ Reactivate

TraceStep == Sender \/ Receiver
=============================================================================
