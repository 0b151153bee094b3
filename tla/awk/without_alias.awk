# Reads the output of config.awk, and prints it without ALIAS and its name, which change only how TLC prints a state.
{ text = text $0 "\n" }
END {
    while (match(text, /"([^"\\]|\\.)*"|ALIAS[ \t\n]+[A-Za-z0-9_]+|[A-Za-z0-9_]+/)) {
        printf "%s", substr(text, 1, RSTART - 1)
        word = substr(text, RSTART, RLENGTH); text = substr(text, RSTART + RLENGTH)
        if (word ~ /^ALIAS[ \t\n]/) gsub(/[^\n]/, "", word) # keep the line numbers for TLC's messages
        printf "%s", word
    }
    printf "%s", text
}
