# Reads the output of config.awk, and prints what it asks TLC to check: "INVARIANT Name" or "PROPERTY Name" on each line.
{
    for (i = 1; i <= NF; i++) {
        if ($i ~ /^INVARIANTS?$/) kind = "INVARIANT"
        else if ($i ~ /^PROPERT(Y|IES)$/) kind = "PROPERTY"
        else if ($i ~ /^(SPECIFICATION|INIT|NEXT|CONSTANTS?|(ACTION_)?CONSTRAINTS?|SYMMETRY|VIEW|CHECK_DEADLOCK|ALIAS|POSTCONDITIONS?)$/) kind = ""
        else if (kind != "") print kind, $i
    }
}
