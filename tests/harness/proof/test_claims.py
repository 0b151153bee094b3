"""Tests that the prover never proves what TLC refutes or rejects, using easily misread TLA+ modules."""

import re
import threading
from collections.abc import Mapping
from pathlib import Path

import pytest
import z3

from harness.modelcheck.tlc import Job, run_tlc
from harness.modelcheck.tools import TlaError, find_tools
from harness.proof.obligations import Theory, find_gaps, generate_obligations, prove
from harness.proof.shapes import NUMBER, TEXT, Shape, function, growing, messages, record, subset
from harness.proof.symbols import Kind, SymbolicSet, Value, numbers

pytestmark = pytest.mark.slow

INTEGER = z3.IntSort()
NATURAL = SymbolicSet(lambda each: each >= 0, INTEGER)
MESSAGES = messages(a=Kind({"kind": "a", "n": INTEGER}), b=Kind({"kind": "b", "m": INTEGER}))

STATES = r"""
VARIABLES x, y, f, r, s, q
Init ==
    /\ x \in -2..2 /\ y \in 0..1 /\ f \in [1..2 -> 0..1] /\ s \in SUBSET {1, 2}
    /\ \E n \in 0..1 : r = [a |-> n, b |-> "one"]
    /\ q = Append(<<>>, y)
\* @actor: host
Stay == UNCHANGED <<x, y, f, r, s, q>>
Next == Stay
Bounds ==
    /\ x \in -2..2 /\ y \in 0..1 /\ \A i \in 1..2 : f[i] \in 0..1
    /\ s \subseteq {1, 2} /\ r.a \in 0..1 /\ r.b = "one" /\ Len(q) = 1 /\ q[1] = y
Twice(n) == n + n
Hidden(i) == \E j \in 1..2 : j # i
Later(n) == LET m == n + 1 IN m
Apply(g, i) == g[i]
"""
SHAPES: Mapping[str, Shape] = {
    "x": NUMBER,
    "y": NUMBER,
    "f": function(numbers(1, 2), NUMBER),
    "r": record(a=NUMBER, b=TEXT),
    "s": subset(INTEGER),
    "q": growing(NUMBER),
}

# Claims about the states above. Some are true and some are false.
CLAIMS = [
    r"x \div 2 = 0 - ((0 - x) \div 2)",
    r"x \div 2 <= (x % 2) + 1",
    r"x % 2 \in 0..1",
    r"x % 2 = 0 - ((0 - x) % 2)",
    r"(0 - 7) \div 2 = 0 - 4",
    r"(0 - 7) \div 2 = 0 - 3",
    r"(0 - 7) % 2 = 1",
    r"x - y - 1 = x - (y - 1)",
    r"x - y - 1 = (x - y) - 1",
    r"- x + 1 = 1 - x",
    r"2..1 = {}",
    r"\A n \in 2..1 : FALSE",
    r"\E n \in 2..1 : TRUE",
    r"\E n \in y..0 : n = y",
    r"Cardinality(1..3) = 3",
    r"Cardinality({1, 1, 2}) = 3",
    r"Cardinality({n \in 1..4 : n % 2 = 0}) = 2",
    r"Cardinality({n % 2 : n \in 1..4}) = 4",
    r"{x, x} = {x}",
    r"{1, 2} \ {2, 3} = {1, 3}",
    r"{1, 2} \ {2, 3} = {1}",
    r"s \cap {1, 2} = s",
    r"s \cup {1} = s",
    r"s \subseteq {1}",
    r"{} \subseteq s",
    r"\A n \in s : n = 1",
    r"\A i, j \in s : (i = j \/ i + j = 3)",
    r"Hidden(1) /\ Hidden(2)",
    r"Twice(Twice(x)) = 4 * x",
    r"Twice(x) = x",
    r"\A m \in 0..1 : Later(m) = m + 1",
    r"\A m \in 0..1 : Later(m) = m",
    r"[f EXCEPT ![1] = @ + 1][1] = f[1] + 1",
    r"[f EXCEPT ![1] = @ + 1][2] = f[2] + 1",
    r"[f EXCEPT ![1] = 5, ![1] = @ + 1][1] = 6",
    r"[f EXCEPT ![1] = 5, ![2] = f[1]][2] = 5",
    r"[r EXCEPT !.a = (@ + 1) * 2].a = r.a + 2",
    r"[r EXCEPT !.a = (@ + 1) * 2].a = 2 * r.a + 2",
    r"[i \in 1..2 |-> 0] = [i \in 1..3 |-> 0]",
    r"[i \in 1..2 |-> i] = [i \in 1..2 |-> 3 - i]",
    r"f = [i \in 1..2 |-> f[i]]",
    r"f \in [1..3 -> 0..1]",
    r"f \in [1..2 -> 0..1]",
    r"[i \in 1..3 |-> 0] \in [1..2 -> 0..1]",
    r"Apply([i \in 1..2 |-> i + x], 2) = 2 + x",
    r"[a |-> 1] = [a |-> 1, c |-> 1]",
    r"[a |-> 1, c |-> 2] = [c |-> 2, a |-> 1]",
    r"<<1, 2>> = <<2, 1>>",
    r"<<1, <<2, 3>>>>[2][1] = 2",
    r"r = [a |-> r.a, b |-> r.b]",
    r'r.b \in {"one", "two"}',
    r'r.b = "two"',
    r"Len(Append(q, 7)) = 2 /\ Append(q, 7)[2] = 7",
    r"Append(q, 7)[1] = 7",
    r"(x = 1 => y = 0) => x = 1",
    r"x = 3 => y = 5",
    r"~ x = 3",
    r"~(x = 2) /\ y = y",
    r"x > 0 <=> x >= 1",
    r"(x > 0) = (x > 1)",
    r"x # 0 => (4 \div (x * x)) * (x * x) <= 4",
    r"(IF x > 0 THEN f ELSE [i \in 1..2 |-> 0])[1] = 0",
    r"(IF x > 0 THEN {1} ELSE {2}) = {1, 2}",
    r"LET z == x IN \A w \in {x} : z = w",
    r"LET g(n) == n + x IN g(g(1)) = 1 + x",
    r"\/ x = 0 /\ y = 0" + "\n      " + r"\/ x # 0" + "\n      " + r"\/ y = 1",
    "/\\ x = 1\n      /\\ x = 2\n   \\/ TRUE",
    "/\\ x = x\n      /\\ x = 2 \\/\n         TRUE",
    "\\/ x = 1\n      \\/ /\\ x # 1\n         /\\ y = y\n      \\/ FALSE",
    "/\\ \\A n \\in 1..2 : n = 1\n                       \\/ n = 2\n      /\\ y = y",
    "/\\ \\E n \\in 1..2 : n = 1\n      /\\ y = 5",
    r"\A n \in 1..2 : n = 1 \/ TRUE",
    r"(\A n \in 1..2 : n = 1) \/ TRUE",
    r"~ x = 1 /\ y = y",
    r"x = 1 /\ y = 0 => x = 1",
    r"IF x = x THEN TRUE ELSE TRUE /\ FALSE",
    r"(IF x = x THEN TRUE ELSE TRUE) /\ FALSE",
    r"LET z == FALSE IN z => z /\ z",
    r"x \in {x} \cup {1} \cup {2}",
    r"- x * 2 = 0 - (x * 2)",
    r"2 - -1 = 3",
    r"5 - y + 1 = 6 - y",
    r"y + 1..2 = {1, 2}",
    r"{n \in 0..3 : n > y} \ {3} = {2} \cup {1}",
    r"{<<i, 1>>[1] : i \in 1..2} = {2, 1}",
    r"\A i \in s : i \in 1..2",
    r"/\ x = x" + "\n      " + r"/\ \/ x = 1" + "\n      " + r"   \/ x = 2",
]

# TLC fails to parse or evaluate each of these claims.
REJECTED = [
    r"f[3] = f[3]",
    r"[i \in 1..3 |-> i][7] = 7",
    r"f[x + 2] \in 0..1 \/ TRUE",
    r"[i \in {} |-> i][1] = 1",
    r"q[2] = q[2]",
    r"x \div y = x \div y",
    r"x % (0 - 2) = x % (0 - 2)",
    r"r.c = r.c",
    r'x = "one" \/ TRUE',
    r"TRUE = 1",
    r"TRUE + 1 = 2",
    r"(IF x THEN 1 ELSE 1) = 1",
    r"(IF x = 0 THEN [a |-> 1] ELSE [a |-> 1, c |-> 2]) = [a |-> 1] \/ ~5",
    r"{1, TRUE} = {1}",
    r'1 \in {"one"} \/ TRUE',
    r"(CHOOSE n \in {} : TRUE) = (CHOOSE n \in {} : TRUE)",
    r"(CASE x = 7 -> 1) = 1",
    r"\A n : n = n",
    r"Cardinality(Nat) = 1",
    r"x' = x",
    r"f[1, 2] = f[1, 2]",
    r"x \in 5",
    r"Undefined = Undefined",
    r"Twice(1, 2) = 2",
    r"<<1, 2>>[3] = 3",
    r"Len(x) = Len(x)",
    r"[a |-> 1] # <<1>>",
]


def make_theory(
    directory: Path,
    text: str,
    variables: Mapping[str, Shape],
    *,
    lemmas: tuple[str, ...] = (),
    theorems: tuple[str, ...] = ("Claim",),
    of_steps: tuple[str, ...] = (),
    constants: Mapping[str, Value] | None = None,
) -> Theory:
    """Write `text` as a small TLA+ module, and return the theory to prove about it."""
    path = directory / "Toy.tla"
    path.write_text(f"---- MODULE Toy ----\nEXTENDS Integers, FiniteSets, Sequences, TLC\n{text}\n====\n")
    return Theory(path, lemmas, theorems, of_steps, {"Nat": NATURAL, **(constants or {})}, variables)


def try_to_prove(toy: Theory) -> list[str]:
    """Return the obligations that the prover cannot prove, or the error with which it rejects the module."""
    try:
        return list(find_gaps(generate_obligations(toy)))
    except TlaError as error:
        return [str(error)]


def test_prover_and_tlc_agree_on_which_invariants_hold(tmp_path: Path) -> None:
    names = [f"Claim{at}" for at in range(len(CLAIMS))]
    claims = "\n".join(f"{name} ==\n      {claim}" for name, claim in zip(names, CLAIMS, strict=True))
    asked = "\n".join(f'    /\\ {name} \\/ PrintT("{name} fails")' for name in names)
    toy = make_theory(
        tmp_path, f"{STATES}{claims}\nAsked ==\n{asked}", SHAPES, lemmas=("Bounds",), theorems=tuple(names)
    )
    job = Job("claims", tmp_path, "Toy", "INIT Init\nNEXT Next\nINVARIANTS Bounds Asked\n", short=True)
    run = run_tlc(job, find_tools(), tmp_path / "output", threading.Event())
    assert run.exit_code == 0, run.output.errors
    refuted = set(re.findall(r"(Claim\d+) fails", run.output_file.read_text()))
    unproved = {gap.split()[0] for gap in find_gaps(generate_obligations(toy))}
    assert {name: CLAIMS[names.index(name)] for name in refuted - unproved} == {}
    assert {name: CLAIMS[names.index(name)] for name in unproved - refuted} == {}


@pytest.mark.parametrize("claim", REJECTED)
def test_meaningless_claims_are_not_proved(tmp_path: Path, claim: str) -> None:
    toy = make_theory(tmp_path, f"{STATES}\nClaim ==\n    {claim}", SHAPES, lemmas=("Bounds",))
    assert any(re.match(r"Toy\.tla:\d+:\d+: ", gap) for gap in try_to_prove(toy))


NUMBERS: Mapping[str, Shape] = {"x": NUMBER, "y": NUMBER}
WITH_MESSAGES: Mapping[str, Shape] = {"x": NUMBER, "msgs": MESSAGES}

# Each case has its variables, the module text with the claim, and the prefix of the expected gap or error.
# TLC refutes or rejects every claim.
FALSE_CLAIMS: dict[str, tuple[Mapping[str, Shape], str, str]] = {
    "an operator primes its parameter": (
        NUMBERS,
        r"""
Init == x = 0 /\ y = 0
Next == x' = x - 1 /\ y' = y
Grows(v) == v' >= v
Step == [][Grows(x)]_x""",
        "Step after Next: refuted",
    ),
    "a parameter that is primed is a name for another name": (
        NUMBERS,
        r"""
Init == x = 0 /\ y = 0
Same(w) == w' = w
Next == x' = x + 1 /\ y' = x'
Kept(v) == LET w == v IN Same(w)
Step == [][Kept(y)]_y""",
        "Step after Next: refuted",
    ),
    "a message has an undeclared kind": (
        WITH_MESSAGES,
        r"""
Init == x = 0 /\ msgs = {}
Next == \/ msgs' = msgs \cup {[kind |-> "c", n |-> 1]} /\ x' = x
        \/ (\E m \in msgs : m.kind = "c") /\ x' = 5 /\ msgs' = msgs
Claim == x = 0""",
        "Toy.tla:5:12: no declared element kind",
    ),
    "a message has an extra field": (
        WITH_MESSAGES,
        r"""
Init == x = 0 /\ msgs = {}
Next == msgs' = msgs \cup {[kind |-> "a", n |-> 1, more |-> 2]} /\ x' = x
Claim == msgs = {}""",
        "Toy.tla:5:9: no declared element kind",
    ),
    "a message has a string instead of a number": (
        WITH_MESSAGES,
        r"""
Init == x = 0 /\ msgs = {}
Next == msgs' = msgs \cup {[kind |-> "a", n |-> "one"]} /\ x' = x
Claim == msgs = {}""",
        "Toy.tla:5:9: no declared element kind",
    ),
    "the start has a message of no kind": (
        WITH_MESSAGES,
        r"""
Init == x = 0 /\ (msgs = {} \/ msgs = {[kind |-> "c"]})
Next == UNCHANGED <<x, msgs>>
Claim == msgs = {}""",
        "Toy.tla:4:32: no declared element kind",
    ),
    "a subset has messages of the second kind": (
        WITH_MESSAGES,
        r"""
Init == x = 0 /\ msgs = {[kind |-> "a", n |-> 1], [kind |-> "b", m |-> 1]}
Next == \E part \in SUBSET msgs : msgs' = msgs /\ x' = (IF [kind |-> "b", m |-> 1] \in part THEN 5 ELSE x)
Step == [][x' = x]_x""",
        "Step after Next: refuted",
    ),
    "an action in angle brackets demands a change": (
        NUMBERS,
        r"""
Init == x = 0 /\ y = 0
Next == UNCHANGED <<x, y>>
Step == <<TRUE>>_x""",
        "Toy.tla:6:9: Step has to be of the form",
    ),
    "not always differs from never": (
        NUMBERS,
        r"""
Init == x = 0 /\ y = 0
Next == x' = 1 - x /\ y' = y
Step == ~[][x' = 0]_x""",
        "Toy.tla:6:9: Step has to be of the form",
    ),
    "no state satisfies the start": (
        NUMBERS,
        r"""
Init == x = 0 /\ y = 0 /\ y > x
Next == UNCHANGED <<x, y>>
Claim == x = 7""",
        "Toy.tla:4:27: impossible",
    ),
    "the assumptions contradict each other": (
        NUMBERS,
        r"""
ASSUME \A n \in 1..3 : n > 1
Init == x = 0 /\ y = 0
Next == UNCHANGED <<x, y>>
Claim == x = 7""",
        "the start: impossible",
    ),
    "a disjunct is never enabled": (
        NUMBERS,
        r"""
Init == x = 0 /\ y = 0
Next == \/ UNCHANGED <<x, y>>
        \/ 1 > 2 /\ x' = 7 /\ y' = y
Step == [][x' = x]_x""",
        "Toy.tla:6:12: impossible",
    ),
    "a step takes any element of a set": (
        NUMBERS,
        r"""
Init == x = 0 /\ y = 0
Next == x' \in {0, 1} /\ UNCHANGED y
Step == [][x' = 0]_x""",
        "Step after Next: refuted",
    ),
    "a variable changes and does not change": (
        NUMBERS,
        r"""
Init == x = 0 /\ y = 0
Next == x' = x + 1 /\ y' = y /\ UNCHANGED <<y, x>>
Step == [][x' = x + 1]_x""",
        "Next: impossible",
    ),
    "a function gets another domain": (
        {"f": function(numbers(1, 2), NUMBER)},
        r"""
Init == f = [i \in 1..2 |-> 0]
Next == f' = [i \in 1..3 |-> 0]
Step == [][f' = f]_f""",
        "Toy.tla:5:9: f may get another domain",
    ),
    "two modules stand in one file": (
        NUMBERS,
        r"""
Init == x = 0 /\ y = 0
Next == x' = x + 1 /\ y' = y
Step == [][x' = x]_x
====
---- MODULE Toy ----
Step == [][TRUE]_x""",
        "Step after Next: refuted",
    ),
    "an operator is defined by itself": (
        NUMBERS,
        r"""
RECURSIVE Sum(_)
Sum(n) == IF n = 0 THEN 0 ELSE n + Sum(n - 1)
Init == x = 0 /\ y = 0
Next == UNCHANGED <<x, y>>
Claim == Sum(x) = 0 \/ x # 0""",
        "Toy.tla:",
    ),
    "an instance is another module": (
        NUMBERS,
        r"""
Init == x = 0 /\ y = 0
Next == UNCHANGED <<x, y>>
Other == INSTANCE Naturals
Claim == Other!+(1, 1) = 3""",
        "Toy.tla",
    ),
    "what an action enables": (
        NUMBERS,
        r"""
Init == x = 0 /\ y = 0
Next == UNCHANGED <<x, y>>
Claim == ENABLED (x' = 1 /\ x = 1)""",
        "Toy.tla:6:10: ",
    ),
    "one action after another": (
        NUMBERS,
        r"""
Init == x = 0 /\ y = 0
Up == x' = x + 1 /\ y' = y
Next == Up \cdot Up
Step == [][x' = x + 1]_x""",
        "Toy.tla",
    ),
    "an operator is a parameter": (
        NUMBERS,
        r"""
Init == x = 0 /\ y = 0
Next == UNCHANGED <<x, y>>
Double(n) == 2 * n
Use(F(_), n) == F(n)
Claim == Use(Double, 2) = 2""",
        "Toy.tla:8:10: Use",
    ),
}


@pytest.mark.parametrize("name", FALSE_CLAIMS)
def test_a_false_claim_is_not_proved(tmp_path: Path, name: str) -> None:
    variables, text, reason = FALSE_CLAIMS[name]
    declared = f"VARIABLES {', '.join(variables)}\n"
    theorems, of_steps = ((name,) if f"{name} ==" in text else () for name in ("Claim", "Step"))
    toy = make_theory(tmp_path, declared + text.strip(), variables, theorems=theorems, of_steps=of_steps)
    found = try_to_prove(toy)
    assert any(gap.startswith(reason) for gap in found), found


def test_a_module_that_tlc_rejects_has_no_proof(tmp_path: Path) -> None:
    """TLC rejects a mix of conjunction and disjunction without parentheses, so the prover must too."""
    text = "VARIABLES x, y\nInit == x = 0 /\\ y = 0\nNext == UNCHANGED <<x, y>>\nClaim == TRUE \\/ TRUE /\\ FALSE"
    with pytest.raises(TlaError, match=r"TLC cannot parse Toy\.tla: .*Precedence conflict"):
        prove(make_theory(tmp_path, text, NUMBERS))


def test_second_definition_of_a_theorem_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "Base.tla").write_text("---- MODULE Base ----\nLOCAL Claim == TRUE\n====\n")
    toy = make_theory(
        tmp_path, "VARIABLES x, y\nInit == x = 0 /\\ y = 0\nNext == UNCHANGED <<x, y>>\nClaim == FALSE", NUMBERS
    )
    path = tmp_path / "Toy.tla"
    path.write_text(path.read_text().replace("EXTENDS ", "EXTENDS Base, "))
    with pytest.raises(TlaError, match="cannot read a second definition of Claim"):
        prove(toy)


@pytest.mark.parametrize(("claim", "is_proved"), [("x >= 0", True), ("x = 0", False)])
def test_a_step_may_choose_a_function_over_strings(tmp_path: Path, claim: str, is_proved: bool) -> None:
    step = r"""\E said \in [{"a", "b"} -> Nat] : x' = said["a"]"""
    text = (
        f"VARIABLE x\nInit == x = 0\n\\* @actor: host\nSay == {step}\nNext == Say\nBounds == {claim}\nClaim == Bounds"
    )
    assert (
        not list(find_gaps(generate_obligations(make_theory(tmp_path, text, {"x": NUMBER}, lemmas=("Bounds",)))))
    ) is is_proved


def test_non_decimal_number_is_rejected(tmp_path: Path) -> None:
    text = "VARIABLES x, y\nInit == x = 0 /\\ y = 0\nNext == UNCHANGED <<x, y>>\nClaim == x < \\h10"
    with pytest.raises(TlaError, match=r"Toy\.tla:.*cannot read the number \\h10"):
        prove(make_theory(tmp_path, text, NUMBERS))
