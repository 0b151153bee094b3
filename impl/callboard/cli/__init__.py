"""The `callboard` command.

`main` lists the subcommands, and imports each one's module when it is used. Output goes through `terminal` or
`printing`, which escape the names in it. A suggested command is quoted by `callboard.util.text.format_command`.
"""
