------------------------- MODULE TraceDurableMessages -------------------------
\* Validates traces against DurableMessages; see TraceExclusiveHandoff for the
\* format. README.md describes the projection.
EXTENDS DurableMessages, TraceData

TraceInit == Init
TraceWindow == 1000

Sender ==
    \/ Is("Send") /\ Send(Line.last - Line.first + 1) /\ sent + 1 = Line.first
    \/ Is("StoreSend") /\ (\E c \in sends : c.last = Line.last /\ StoreSend(c)) /\ rows' = Line.rows
    \/ Is("Settle") /\ Settle /\ (Line.stored = (sent = unconfirmed))
    \/ Is("Call") /\ Call(Line.m)
    \/ Is("Offer") /\ Offer(Line.p, Line.m)
    \/ Is("DropMessage") /\ DropMessage(Line.m)

Ids(messages) == [i \in DOMAIN messages |-> messages[i].id]

\* The stored alarm may be earlier than necessary, if the host has read an entry whose commit then failed.
Delays ==
    \/ Is("SendDelayed") /\ SendDelayed([id |-> Line.id, due |-> Line.due, to |-> "working"])
    \/ Is("Tick") /\ Tick
    \/ Is("ReadDue") /\ ReadDue
    \/ Is("SendDue") /\ SendDue /\ Ids(released') = Ids(released) \o Line.ids
    \/ Is("HoldsDelayed") /\ {d.id : d \in delayed} = Line.ids /\ Line.alarm <= alarm /\ UNCHANGED vars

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

TraceStep == Sender \/ Delays \/ Receiver
=============================================================================
