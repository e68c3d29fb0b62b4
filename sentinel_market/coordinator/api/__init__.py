"""The HTTP API, with one `APIRouter` per module. Start reading at `jobs.py`.

A route's docstring, parameters and `responses` are published in the OpenAPI schema. No route declares a body
parameter, because FastAPI would read it before the sender is authorized. See `bodies.py`.
"""
