----------------------------- MODULE TraceReceipts -----------------------------
\* Validates traces against Receipts; see TraceExclusiveHandoff for the format.
\* README.md describes the projection.
EXTENDS Receipts, TraceData

TraceInit ==
    /\ key = CallKeys[traceNumber] /\ arguments = CallArguments[traceNumber]
    /\ requests = {} /\ replies = {} /\ receipt = [k \in Keys |-> None]
    /\ sent = [c \in Calls |-> 0] /\ seen = [c \in Calls |-> "open"]
    /\ floor = 0 /\ recent = {}
    /\ effects = [k \in Keys |-> [a \in 1..2 |-> 0]] /\ ran = {}

Stored == {k \in Keys : receipt[k] # None}

Client ==
    \/ Is("Send") /\ Send(Line.c)
    \/ Is("Return") /\ Return(Line.c, Line.what)
    \/ Is("Deadline") /\ (Deadline(Line.c) \/ ((\A m \in requests : m[1] # Line.c) /\ UNCHANGED vars))

\* The store does not learn which of the calls with a key has run. Later lines show that.
RunOfKey(k) ==
    \E c \in {c \in Calls : key[c] = k} :
        /\ Run(c, sent[c]) /\ receipt'[k].answer = Line.answer /\ receipt'[k].stamp = Trusted
        /\ \A a \in 1..2 : effects'[k][a] = effects[k][a] + (IF a \in Line.effects THEN 1 ELSE 0)

\* The call whose own run was stored has its reply already.
IsAnswered(c) == \E m \in replies : m[1] = c /\ m[2] = sent[c]

Host ==
    \/ Is("Run") /\ RunOfKey(Line.k)
    \/ Is("Repeat") /\ (IF IsAnswered(Line.c) THEN UNCHANGED vars ELSE Repeat(Line.c, sent[Line.c]))
    \/ Is("Reject") /\ Reject(Line.c, sent[Line.c])
    \/ Is("Activate") /\ Activate
    \/ Is("Delete") /\ Delete /\ Stored' = Line.stored
    \/ Is("Sweep") /\ Line.k \in Stored /\ Sweep(Line.k)

TraceStep == Client \/ Host
=============================================================================
