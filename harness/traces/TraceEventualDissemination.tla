-------------------- MODULE TraceEventualDissemination --------------------
\* Validates traces against EventualDissemination; see TraceExclusiveHandoff for
\* the format. Incarnations are numbered per host here, but by the log in the
\* code. README.md describes the mapping.
EXTENDS EventualDissemination, TraceData

TraceHosts == 1..HostCount
TraceOwner(t, k) == CHOOSE h \in t : Cardinality({g \in t : g < h}) = k % Cardinality(t)

By(name) == Is(name) /\ Line.i \in Hosts

TraceInit == Init

\* The in-flight reports that match a line.
Said(i, k, v) == {m \in msgs : m.h = i /\ m.type = "report" /\ m.inc = k /\ m.v = v}
Took(ms) == ms # {} /\ msgs' \cap ms = {}

\* Host i holds the committed table of version d, labeled as version v.
Has(i, v, d) == installed'[i] = v /\ d \in 1..version /\ table'[i] = At(d)

Server ==
    \/ By("RejectGone") /\ RejectGone(Line.i) /\ Took(Said(Line.i, Line.k, Line.v))
    \/ By("Join") /\ Join(Line.i) /\ history'[Len(history')][Line.i] = Line.k /\ Len(history') = Line.v
    \/ By("RecvReport") /\ RecvReport(Line.i) /\ Took(Said(Line.i, Line.k, Line.v))
    \/ By("ReplyToRenewal") /\ Said(Line.i, Line.k, Line.v) # {} /\ ReplyToRenewal(Line.i) /\ members[Line.i] = Line.k
    \/ By("SendDelta") /\ known[Line.i] = Line.f /\ SendDelta(Line.i) /\ known'[Line.i] = Line.v
    \/ /\ By("SendSnapshot")
       /\ Line.q \/ known[Line.i] = 0 \/ known[Line.i] < base
       /\ SendSnapshot(Line.i)
       /\ known'[Line.i] = Line.v
    \/ By("Remove") /\ members[Line.i] = Line.k /\ Remove(Line.i) /\ Len(history') = Line.v
    \/ Is("Compact") /\ Compact /\ base' = Line.v
    \/ Is("NewLeader") /\ NewLeader /\ version = Line.v /\ epoch' = Line.e

Host ==
    \/ By("Start") /\ Start(Line.i) /\ incarnation'[Line.i] = Line.k
    \/ By("SendReport") /\ SendReport(Line.i) /\ incarnation[Line.i] = Line.k /\ installed[Line.i] = Line.v
    \/ /\ By("RecvDelta") /\ installed[Line.i] = Line.f /\ stopped[Line.i] = Line.s
       /\ RecvDelta(Line.i) /\ Has(Line.i, Line.v, Line.d)
    \/ /\ By("RecvSnapshot") /\ stopped[Line.i] = Line.s
       /\ RecvSnapshot(Line.i) /\ Has(Line.i, Line.v, Line.d)
    \/ By("Isolate") /\ Isolate(Line.i) /\ incarnation[Line.i] = Line.k
    \/ /\ By("RecvSame") /\ stopped[Line.i] /\ incarnation[Line.i] = Line.k
       /\ RecvSame(Line.i) /\ ~stopped'[Line.i]
    \/ By("RecvGone") /\ RecvGone(Line.i) /\ incarnation'[Line.i] = Line.k

\* Checks that the host may run turns, without taking a step.
Look == /\ By("Serves") /\ up[Line.i] /\ ~stopped[Line.i] /\ incarnation[Line.i] = Line.k
        /\ table[Line.i][Line.i] = Line.k
        /\ UNCHANGED vars

Around == By("Crash") /\ Crash(Line.i) /\ incarnation[Line.i] = Line.k

\* Traces contain no corruption, so every installed table equals the committed one.
InstalledIsCommitted == \A h \in Hosts : installed[h] # 0 => table[h] = At(installed[h])

TraceStep == Server \/ Host \/ Around \/ Look
=============================================================================
