# See docs/how-to/kubernetes.md for usage.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: reknit
resources:
  - kubernetes/nats.yaml
  - kubernetes/services.yaml
  - kubernetes/workers.yaml
  # Uncomment this line to add reduction servers to the job.
  # - kubernetes/reduction.yaml
images:
  # Set this to the registry from which your cluster pulls the image.
  - { name: reknit, newName: reknit, newTag: "0.8" }
configMapGenerator:
  - name: reknit-nats
    files:
      - nats/server.conf
