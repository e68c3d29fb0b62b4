"""The JSON behind the public page. Start reading at `routes.py`.

A route asks `api/cache.py`, which calls `reader.py` or `runs.py`. They read the chain and the database for the pure
functions in `views`. The JavaScript is in `../static`, and begins at `app.js`.
"""
