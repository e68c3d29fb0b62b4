"""Step 3 of the data pipeline: tokenize examples into documents, which are token ids with a loss mask.

Start at `rows.encode_files`, the loop over all rows. `encoder` tokenizes one example with the help of `chat_template`,
and `pairs` does so for both sides of a preference pair. `documents` defines the results. `prompts` reads GRPO's rows.
`template_option` chooses the template, and `template_header` writes the settings of training into a result's copy.
`tools` finds out how the template writes tool calls and replies.
"""
