# Prints a TLC configuration without its comments, each word on its original line. Run it with LC_ALL=C.
#
# TLC takes text that it cannot tokenize for the end of the file, and skips the checks that follow. So this program
# prints only the line and the cause, and exits with 2, if any character has no place in a configuration.
# harness/modelcheck/cfgfile.py applies the same rule to the runner's configurations.
function refuse(at, what,    before) {
    before = substr(text, 1, at - 1)
    printf "line %d has %s\n", gsub(/\n/, "", before) + 1, what
    exit 2
}
function describe(rest) {
    if (index(rest, "\302\240") == 1) return "a no-break space"
    if (rest ~ /^"/) return "a string that does not end on its line, or has an unknown escape"
    if (rest ~ /^(#|\/\/)/) return "the character " substr(rest, 1, 1) ", but a comment begins with \\*"
    if (rest ~ /^[!-~]/) return "the character " substr(rest, 1, 1)
    return "a character that is not printable ASCII"
}
{ sub(/\r$/, ""); gsub(/\r/, "\n"); text = text $0 "\n" }
END {
    if (index(text, "\377\376") == 1 || index(text, "\376\377") == 1) refuse(1, "the byte order mark of UTF-16")
    at = index(text, "\357\273\277") == 1 ? 4 : 1
    for (; at <= length(text); at += RLENGTH) {
        rest = substr(text, at)
        if (match(rest, /^\(\*/)) {
            if (!depth++) opened = at
        } else if (depth) {
            if (match(rest, /^\*\)/)) { if (!--depth) code = code " " }
            else if (match(rest, /^\n/)) code = code "\n"
            else if (!match(rest, /^[^(*\n]+/)) RLENGTH = 1
        } else if (match(rest, /^([]A-Za-z0-9_ \t\n=<{},!)[-]+|\(|"([^"\\\n]|\\["\\fnrt])*")/)) {
            # TLC cannot tokenize some characters of a string either. It notices that only where it expects a value.
            if (rest ~ /^"/ && code !~ /[={,(][ \t\n]*$/) refuse(at, "a string that is not the value of a constant")
            code = code substr(rest, 1, RLENGTH)
        } else if (!match(rest, /^\\\*[^\n]*/)) refuse(at, describe(rest))
    }
    if (depth) refuse(opened, "a comment that never ends")
    while (match(code, /CHECK_DEADLOCK[ \t\n]+(TRUE|FALSE)/)) { # move the value to the line of the keyword
        found = substr(code, RSTART, RLENGTH); joined = joined substr(code, 1, RSTART - 1); code = substr(code, RSTART + RLENGTH)
        if (deadlocks++) { text = joined; refuse(length(text) + 1, "a second CHECK_DEADLOCK") }
        value = (found ~ /TRUE/) ? "TRUE" : "FALSE"
        gsub(/[^\n]/, "", found)
        joined = joined "CHECK_DEADLOCK " value found
    }
    printf "%s", joined code
}
