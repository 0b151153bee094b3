------------------------- MODULE MCUpstreamBarrier -------------------------
(* Bounds for UpstreamBarrier: streams of each host (MaxStreams) and of all   *)
(* (MaxTotal), versions per leader, leaders, changes of what a host reports.  *)
EXTENDS UpstreamBarrier, TLC

CONSTANTS MaxStreams, MaxTotal, MaxVersion, MaxEpoch,
          JoinsWait     \* as in Dapr: until the round has ended, or has lost all its streams

ASSUME Hosts \subseteq Nat

\* Reject bounds that the model cannot use, so that no run seems to cover more than it does.
ASSUME Assert(\A j, k \in Keys : j = k \/ \E n \in 1..Cardinality(Hosts) : j % n # k % n,
              "Keys: two keys have the same owner in every table. Add Hosts.")
ASSUME Assert(Cardinality(Hosts) <= MaxTotal /\ Cardinality(Hosts) <= MaxVersion,
              "Hosts: each host needs a stream and a version. Raise MaxTotal and MaxVersion.")
ASSUME Assert(MaxStreams <= MaxTotal,
              "MaxStreams: MaxTotal bounds the streams of all hosts together. Raise it too.")
ASSUME Assert(MaxTotal <= Cardinality(Hosts) * MaxStreams,
              "MaxTotal: MaxStreams bounds the streams of each host. Raise it too, or add Hosts.")

\* the (k mod n)-th smallest name of the table runs key k
MCOwner(t, k) ==
    CHOOSE h \in t : Cardinality({g \in t : g < h}) = k % Cardinality(t)

U == INSTANCE UpstreamBarrier WITH Owner <- MCOwner

RECURSIVE Total(_)
Total(S) == IF S = {} THEN 0
            ELSE LET h == CHOOSE g \in S : TRUE IN Len(net[h]) + Total(S \ {h})

Again(h) == \E i \in 1..Len(net[h][session[h]].up) : net[h][session[h]].up[i] = ReportMsg
MayJoin  == JoinsWait => (phase = "idle" \/ \A h \in Hosts : stream[h] = 0)

MCConnect(h)    == Len(net[h]) < MaxStreams /\ Total(Hosts) < MaxTotal /\ U!Connect(h)
MCJoin(h)       == version < MaxVersion /\ MayJoin /\ U!Join(h)
MCStreamEnds(h) == version < MaxVersion /\ U!StreamEnds(h)
MCRecvChange(h) == version < MaxVersion /\ U!RecvChange(h)
MCRoundTimeout  == version < MaxVersion /\ U!RoundTimeout
MCNewLeader     == epoch < MaxEpoch /\ U!NewLeader
MCChange(h)     == version < MaxVersion /\ session[h] # 0 /\ ~Again(h) /\ U!Change(h)
MCNoBreak(h)    == FALSE
MCNoChange(h)   == FALSE
MCNoTimeout     == FALSE

LiveSpec == Spec /\ Fairness
=============================================================================
