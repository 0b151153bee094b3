"""Times every interface of the library and the commands, beside a baseline."""
