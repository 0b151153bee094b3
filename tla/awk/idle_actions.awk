# Reads the output of `TLC -coverage`, and prints the actions that never ran, one on each line.
#
# TLC counts the steps of each action. Where it cannot split the next-state relation, as in \E m \in msgs : A(m) \/ B(m),
# it counts one unnamed part. There, a definition never ran if none of its primed expressions was evaluated.
function load(module,    text, line, name) {
    while ((getline text < files[module]) > 0) {
        if (match(text, /^[A-Za-z0-9_]+/) && text ~ /^[A-Za-z0-9_]+ *(\([^)]*\))? *==/) name = substr(text, 1, RLENGTH)
        source[module, ++line] = text
        definition[module, line] = name
    }
    loaded[module]
}
function is_primed(module, first, from, last, to,    line, text, part) {
    for (line = first; line <= last; line++) {
        part = line == last ? substr(source[module, line], 1, to) : source[module, line]
        text = text (line == first ? substr(part, from) : part)
    }
    return text ~ /'|UNCHANGED/
}
function suspect(name) {
    if (!(name in is_suspect)) suspects[++count] = name
    is_suspect[name]
}
/^Parsing file / { module = path = substr($0, 14); gsub(/.*\/|\.tla$/, "", module); files[module] = path }
/^The coverage statistics/ { split("", steps); split("", effects) } # the last block has the totals
/^<.*>$/ { action = ""; is_unnamed = 0 } # an invariant
/^<.*>: [0-9]+:[0-9]+$/ {
    action = substr($1, 2)
    is_unnamed = match($0, /\([0-9]+/)
    name = is_unnamed ? "the part of " action " at line " substr($0, RSTART + 1, RLENGTH - 1) : action
    steps[name] += substr($NF, index($NF, ":") + 1)
    suspect(name)
}
/^  \|*line [0-9]+, col / && action != "" {
    module = substr($12, 1, length($12) - 1)
    if (!(module in loaded)) load(module)
    if (!is_primed(module, $2 + 0, $4 + 0, $7 + 0, $9 + 0)) next
    inner = definition[module, $2 + 0]
    effects[inner] += $13
    if (is_unnamed && inner != action && inner != "") { suspect(inner); has_names[name] }
}
END {
    for (i = 1; i <= count; i++) {
        name = suspects[i]
        if (!(name in has_names) && !(name in steps ? steps[name] : effects[name])) print name
    }
}
