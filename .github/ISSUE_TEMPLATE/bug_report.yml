name: Bug report
description: Report a failure, a wrong result or a misleading message.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >
        Remove secrets and dashboard tokens from all output. To report a vulnerability, follow
        SECURITY.md instead.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: reproduction
    attributes:
      label: Command and script
      description: Give the `reknit run` command, the scheduler, and a small script if you have one.
    validations:
      required: true
  - type: dropdown
    id: torchrun
    attributes:
      label: Does the same script work under torchrun?
      options: ["I have not tried", "Yes", "No", "It uses ring mode"]
  - type: textarea
    id: doctor
    attributes:
      label: Output of `reknit doctor`
      description: Run it on an affected node, in the job's environment.
      render: text
    validations:
      required: true
  - type: textarea
    id: output
    attributes:
      label: Output of the job
      description: Paste the last lines of `reknit run`, and the output of `reknit report`.
      render: text
