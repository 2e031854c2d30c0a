name: Bug report
description: A job fails, hangs or gives a wrong result.
body:
  - type: textarea
    id: command
    attributes:
      label: What did you run, and what did you expect?
      description: Give the command, and the job file or the smallest script that shows the fault.
    validations:
      required: true
  - type: textarea
    id: output
    attributes:
      label: What happened?
      description: Paste the launcher's last output. For a hang or a failure, add the output of `peer-runtime why JOB`.
      render: text
    validations:
      required: true
  - type: textarea
    id: check
    attributes:
      label: Your hosts
      description: >-
        Run `peer-runtime check --json > check.json`, with your job's `--hosts` or inside its Slurm
        allocation, and attach the file. It has the versions, the GPUs and the network's results.
        It also has host names, addresses and paths, so read it first. If the check cannot run,
        paste its error and the output of `peer-runtime --version`.
    validations:
      required: true
