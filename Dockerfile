# The coordinator, without torch. Run `make setup` first: it fetches the page's libraries.
# Python stays at 3.14 until ckzg has a wheel for 3.15.
FROM python:3.14.11-slim-trixie

WORKDIR /app
COPY requirements/runtime.lock requirements/services.lock requirements/
RUN pip install --no-cache-dir --no-deps --require-hashes -r requirements/runtime.lock -r requirements/services.lock
# It serves all of these to its members, as a wheel.
COPY pyproject.toml package.json package-lock.json hardhat.config.js LICENSE ./
COPY sentinel_detector sentinel_detector
COPY sentinel_market sentinel_market
COPY worker worker
COPY verifier verifier

ENV SENTINEL_HOME=/tmp/sentinel SENTINEL_LOG_FORMAT=json PYTHONUNBUFFERED=1
USER nobody
EXPOSE 8700
ENTRYPOINT ["python", "-m", "sentinel_market", "run", "coordinator", "--host=::", "--port=8700"]
