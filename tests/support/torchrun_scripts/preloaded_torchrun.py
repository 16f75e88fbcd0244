"""Runs several torchrun jobs with forked ranks, so that all of them share one import of the frameworks.

The arguments are the modules to import, and a JSON list with torchrun's arguments and the environment variables of each
job. The file `$OUT.stdout` receives a job's output.
"""
import gc, importlib, json, multiprocessing, os, sys

def run_job(arguments, variables):
    os.environ.update(variables)
    with open(f"{variables['OUT']}.stdout", "a") as output:
        os.dup2(output.fileno(), sys.stdout.fileno())
    forking_torchrun.main(["--standalone", *arguments])

modules, jobs = sys.argv[1:]
gc.disable()  # Collections would slow down the imports, and copy their pages in each forked process.
for module in modules.split(","):
    importlib.import_module(module)
import forking_torchrun  # It enables the collector again.

for arguments, variables in json.loads(jobs):
    agent = multiprocessing.get_context("fork").Process(target=run_job, args=(arguments, variables))
    agent.start()
    agent.join()
    if agent.exitcode:
        sys.exit(f"the job {variables['OUT']} failed")
