# The image for both services and workers. Build it from the repository root:
#
#     docker build -f infra/Dockerfile -t reknit:0.8 .
#
# Mount your training script, or copy it into a derived image: FROM reknit:0.8 / COPY train.py /app/
# The image runs as UID 10001, which cannot read a mounted file that is private to you, such as a --secret-file with mode
# 600. Pass the secret with `-e REKNIT_SECRET` instead.

# The dependencies have their own layer, so that a change to the source does not install torch again.
FROM python:3.11-slim AS dependencies
COPY pyproject.toml constraints.txt /src/
# This index makes pip install the CPU build of torch. Omit it for machines with GPUs.
RUN python -m venv /opt/reknit \
 && python -c "import tomllib; project = tomllib.load(open('/src/pyproject.toml', 'rb'))['project']; \
print(*project['dependencies'], *project['optional-dependencies']['examples'], sep='\n')" > /src/requirements.txt \
 && /opt/reknit/bin/pip install --no-cache-dir --extra-index-url https://download.pytorch.org/whl/cpu \
        -c /src/constraints.txt -r /src/requirements.txt

FROM dependencies AS wheel
WORKDIR /src
COPY README.md LICENSE ./
COPY src src
COPY services services
COPY worker worker
RUN /opt/reknit/bin/pip wheel --no-cache-dir --no-deps --wheel-dir /dist .

FROM dependencies
RUN --mount=from=wheel,source=/dist,target=/dist /opt/reknit/bin/pip install --no-cache-dir --no-deps /dist/*.whl
RUN useradd --system --uid 10001 --home-dir /var/lib/reknit --create-home reknit \
 && mkdir /checkpoints && chown reknit /checkpoints
ENV PATH=/opt/reknit/bin:$PATH \
    REKNIT_HOME=/var/lib/reknit \
    PYTHONUNBUFFERED=1
USER reknit
WORKDIR /app
COPY examples examples
# Use the exec form so that signals reach reknit instead of a shell. reknit stops its own child processes.
ENTRYPOINT ["reknit"]
CMD ["--help"]
