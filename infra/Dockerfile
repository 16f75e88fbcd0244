# The image for both services and workers. Build it from the repository root:
#
#     docker build -f infra/Dockerfile -t reknit:0.5 .
#
# Mount your training script, or copy it into a derived image: FROM reknit:0.5 / COPY train.py /app/

FROM python:3.11-slim AS build
WORKDIR /src
COPY pyproject.toml constraints.txt README.md LICENSE ./
COPY src src
COPY services services
COPY worker worker
# This index makes pip install the CPU build of torch. Omit it for machines with GPUs.
RUN python -m venv /opt/reknit \
 && /opt/reknit/bin/pip install --no-cache-dir --extra-index-url https://download.pytorch.org/whl/cpu \
        -c constraints.txt '.[examples]'

FROM python:3.11-slim
COPY --from=build /opt/reknit /opt/reknit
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
