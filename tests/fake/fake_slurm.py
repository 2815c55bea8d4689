"""Slurm's commands for one job, with the output that Slurm has for their options and variables.

The site is one with all that may surprise a caller: its default partition is hidden, and a job has
only the resources for one step without ``--overlap``. An option that is unknown here is refused,
so look up what Slurm does before you add one. tests/slurm has the real commands.
"""

import contextlib
import getopt
import json
import os
import shlex
import signal
import sys
import time
from pathlib import Path

import slurm_formats as formats

SITE = {
    "version": "slurm-wlm 22.05.8",
    "plugins": ["none", "cray_shasta", "pmi2", "pmix"],
    "mpi_default": "none",
    "slurmd_timeout": 300,
    "limits": {"cpu": 86400},  # seconds, by partition; the first is the default one
    "nodes": {"n[1-4]": {}},  # with their differences from NODE
    "cluster": "",  # which has the job, unless it is the local one
    "records": [{}],  # one for each part of an array, with its differences from the job
    "is_forgotten": False,  # so that only sacct knows the job
    "error": "",  # with which all requests to the controller fail
    "is_private": False,  # whether scontrol refuses to describe jobs
    "unlisted": [],  # the steps that scontrol omits: "batch" and "numbered"
    "notice": "",  # which a wrapper of sbatch prints first
    "helpers": {},  # shell code that runs in place of a helper step's command, by its name
}
NODE = {"partition": "cpu", "cpus": 4, "threads": 1, "gres": "(null)"}
JOB = {
    "JobId": "7",
    "JobState": "RUNNING",
    "Reason": "None",
    "Requeue": 1,
    "Restarts": 0,
    "BatchFlag": 1,
    "ExitCode": "0:0",
    "TimeLimit": 3600,  # seconds, as the other times are
    "StartTime": 0,
    "EndTime": 0,
    "PreemptTime": 0,
    "NodeList": "n1,n2",
    "NumCPUs": 8,
    "NumTasks": 2,
    "NtasksPerNode": 0,
    "Command": "/home/user/job.sh",
    "StdOut": "/home/user/slurm-7.out",
}
TIMED_OUT = "Socket timed out on send/recv operation"
UNREACHABLE = "Unable to contact slurm controller (connect failure)"
INVALID = "Invalid job id specified"

# Those that take a value end in "=", and a letter before a slash is the short form.
OPTIONS = {
    "scontrol": "a/all o/oneliner V/version M/clusters=",
    "squeue": "a/all h/noheader j/jobs= o/format= t/states= M/clusters=",
    "sinfo": "a/all e/exact h/noheader n/nodes= o/format= p/partition=",
    "sacct": "n/noheader X/allocations p/parsable P/parsable2 j/jobs= o/format= M/clusters=",
    "sbatch": "parsable",
    "scancel": "s/signal= t/state=",
    "srun": "overlap exact whole l/label k/no-kill K/kill-on-bad-exit= I/immediate= W/wait= mpi= "
    "i/input= J/job-name= n/ntasks= ntasks-per-node= c/cpus-per-task= N/nodes= w/nodelist= gres= "
    "G/gpus= mem-per-cpu= cpu-bind= m/distribution=",
}
_PYTHON = sys.executable  # which some tests replace
_IMPLIED = {"--kill-on-bad-exit": "--kill-on-bad-exit=1", "--immediate": "--immediate=1"}
_CODES = {"PENDING": "PD", "RUNNING": "R", "SUSPENDED": "S", "COMPLETING": "CG"}  # of queued jobs
_QUEUE = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R"
_QUEUE_HEADS = {"i": "JOBID", "P": "PARTITION", "j": "NAME", "u": "USER", "t": "ST", "T": "STATE"}
_QUEUE_HEADS |= {"M": "TIME", "D": "NODES", "N": "NODELIST", "R": "NODELIST(REASON)"}
_QUEUE_HEADS |= {"S": "START_TIME", "e": "END_TIME", "r": "REASON"}
_INFO = "%9P %.5a %.10l %.6D %.6t %N"
_INFO_HEADS = {"R": "PARTITION", "P": "PARTITION", "a": "AVAIL", "l": "TIMELIMIT", "D": "NODES"}
_INFO_HEADS |= {"t": "STATE", "N": "NODELIST", "c": "CPUS", "G": "GRES", "Z": "THREADS"}
_ACCOUNTED = "JobID,JobName,Partition,Account,AllocCPUS,State,ExitCode"


class Failure(Exception):
    """Ends a command with a status."""

    def __init__(self, stderr, status=1, stdout=""):
        self.result = status, stdout, stderr and f"{stderr}\n"


def parse(name, words):
    """Return the options of a command by their long names, and its other arguments."""
    names = [one.rpartition("/") for one in OPTIONS[name].split()]
    letters = "".join(letter + ":" * long.endswith("=") for letter, _, long in names if letter)
    long_names = {f"-{letter}": f"--{long.rstrip('=')}" for letter, _, long in names}
    is_launcher = name in ("srun", "sbatch")  # whose options end at the first other word
    read = getopt.getopt if is_launcher else getopt.gnu_getopt
    try:
        words = [_IMPLIED.get(word, word) for word in words]
        found, rest = read(words, letters, [long for _, _, long in names])
    except getopt.GetoptError as error:
        text = f"{name}: unrecognized option '--{error.opt}'\n"
        text += f'Try "{name} --help" for more information'
        raise Failure(text, 255 if is_launcher else 1) from None
    return {long_names.get(option, option)[2:]: value for option, value in found}, rest


class Commands:
    """The queries and orders. A subclass has the job, and says what the orders do to it."""

    site = SITE

    def job(self):
        """Return its differences from JOB."""
        raise NotImplementedError

    def steps(self):
        """Return the names of the running steps by their numbers."""
        raise NotImplementedError

    def signal(self, number, step):
        """Signal one step, or all of them if `step` is empty."""
        raise NotImplementedError

    def requeue(self):
        raise NotImplementedError

    def answer(self, command, environ):
        """Return status, standard output and standard error."""
        name = Path(command[0]).name
        try:
            return 0, getattr(self, f"_{name}")(*parse(name, command[1:]), environ), ""
        except Failure as failure:
            return failure.result

    def _records(self, name, options, environ, prefix="slurm_load_jobs error: "):
        """Return the records of a job, or of one element as in 7_0, or raise Slurm's error."""
        site, (number, _, element) = self.site, name.partition("_")
        if site["error"]:
            raise Failure(prefix + site["error"])
        job = JOB | self.job()
        cluster = options.get("clusters", environ.get("SLURM_CLUSTERS", ""))
        if site["is_forgotten"] or cluster != site["cluster"] or number != job["JobId"]:
            raise Failure(prefix + INVALID)
        records = [job | one for one in site["records"]]
        return [one for one in records if not element or int(element) in one.get("elements", ())]

    def _nodes(self):
        groups = self.site["nodes"].items()
        return {name: NODE | own for names, own in groups for name in formats.host_names(names)}

    def _scontrol(self, options, words, environ):
        match words:
            case _ if "version" in options:
                return self.site["version"] + "\n"
            case ["show", "job" | "jobs", name]:
                return self._show_job(name, options, environ)
            case ["show", "step" | "steps", name]:
                return self._show_steps(name, options, environ)
            case ["show", "node" | "nodes", name]:
                return self._show_node(name, options)
            case ["show", "hostnames", hosts]:
                return "".join(f"{host}\n" for host in formats.host_names(hosts))
            case ["show", "config"]:
                return formats.CONFIG.format(now=formats.date(time.time(), environ), **self.site)
            case ["write", "batch_script", name, *target]:
                self._records(name, options, environ, "job script retrieval failed: ")
                written = f"batch script for job {name} written to slurm-{name}.sh\n"
                return self.script() if target == ["-"] else written
            case ["requeue", name]:
                if not int(self._records(name, options, environ, "")[0]["Requeue"]):
                    raise Failure(f"Requested operation is presently disabled for job {name}")
                self.requeue()
                return ""
            case ["update", job, nodes] if job.startswith("JobId=") and "NumNodes=" in nodes:
                self._records(job.removeprefix("JobId="), options, environ, "")
                return ""
        raise Failure(f"invalid keyword: {' '.join(words)}")

    def _show_job(self, name, options, environ):
        if self.site["is_private"]:
            raise Failure("slurm_load_jobs error: Access/permission denied")
        if not (records := self._records(name, options, environ)):
            raise Failure("", stdout=f"Job {name} not found\n")
        texts = (formats.JOB.format(**formats.job_fields(one, environ)) for one in records)
        return "".join(formats.record(text, options) for text in texts)

    def _show_steps(self, name, options, environ):
        job = self._records(name, options, environ, "slurm_get_job_steps error: ")[0]
        steps = {} if "batch" in self.site["unlisted"] else {"batch": "batch"}
        steps |= {} if "numbered" in self.site["unlisted"] else self.steps()
        if not steps or "all" not in options:  # the partition is hidden
            raise Failure("", stdout=f"Job step {name}. not found\n")
        fields = formats.job_fields(job, environ)
        texts = (formats.STEP.format(id=f"{name}.{n}", name=steps[n], **fields) for n in steps)
        return "".join(formats.record(text, options) for text in texts)

    def _show_node(self, name, options):
        if not (node := self._nodes().get(name)):
            raise Failure("", stdout=f"Node {name} not found\n")
        cores = node["cpus"] // node["threads"]
        return formats.record(formats.NODE.format(name=name, cores=cores, **node), options)

    def _squeue(self, options, words, environ):
        if words:
            raise Failure(f"squeue: error: Unrecognized option: {words[0]}")
        records = self._records(options["jobs"], options, environ) if "jobs" in options else []
        states = options.get("states", environ.get("SQUEUE_STATES", ",".join(_CODES))).split(",")
        rows = [_queue_row(formats.job_fields(one, environ)) for one in records]
        rows = [row for row in rows if row["T"] in states or row["t"] in states]
        form = options.get("format", environ.get("SQUEUE_FORMAT", _QUEUE))
        cluster = "" if "noheader" in options else self.site["cluster"]
        title = f"CLUSTER: {cluster}\n" if cluster else ""
        return title + formats.table(form, _QUEUE_HEADS, rows, options)

    def _sinfo(self, options, words, environ):
        if self.site["error"]:
            raise Failure(f"slurm_load_partitions: {self.site['error']}")
        limits, nodes, groups = self.site["limits"], self._nodes(), {}
        default, form = next(iter(limits)), options.get("format", _INFO)
        named = formats.host_names(options["nodes"]) if "nodes" in options else nodes
        is_hiding = "all" not in options and "nodes" not in options
        for name in nodes:
            partition = nodes[name]["partition"]
            if name not in named or (is_hiding and partition == default):
                continue
            limit = formats.duration(limits[partition], unlimited="infinite", is_short=True)
            row = {"R": partition, "P": partition + "*" * (partition == default), "l": limit}
            row |= {"a": "up", "t": "idle", "G": nodes[name]["gres"]}
            row |= {"c": nodes[name]["cpus"], "Z": nodes[name]["threads"]}
            # Nodes that differ only in their numbers share a line, unless it must be exact.
            letters = [one for one in row if "exact" in options or one not in "cZ"]
            key = formats.table(form, {}, [{one: row[one] for one in letters}], options)
            groups.setdefault(key, {})[name] = row
        return formats.table(form, _INFO_HEADS, [*map(_info_row, groups.values())], options)

    def _sacct(self, options, words, environ):
        """Unlike the other commands, it does not read SLURM_CLUSTERS."""
        job, rows = JOB | self.job(), []
        is_here = options.get("clusters", "") == self.site["cluster"]
        # Without --jobs it lists only those of today, and this one has ended earlier.
        if is_here and options.get("jobs") == job["JobId"]:
            for record in self.site["records"]:
                rows += _accounted_rows(job | record, options)
        names = options.get("format", _ACCOUNTED).split(",")
        if unknown := [name for name in names if name not in _ACCOUNTED.split(",")]:
            raise Failure(f'sacct: error: Invalid field requested: "{unknown[0]}"')
        return formats.accounting_table(names, [[row[n] for n in names] for row in rows], options)

    def _scancel(self, options, words, environ):
        name = options.get("signal", "KILL")
        number = int(name) if name.isdecimal() else getattr(signal, f"SIG{name}", None)
        if number is None:
            raise Failure(f"Unknown job signal: {name}")
        if not words:
            raise Failure("scancel: error: No job identification provided")
        for job, _, step in (word.partition(".") for word in words):
            prefix = f"scancel: error: Kill job error on job id {job}: "
            state = self._records(job, options, environ, prefix)[0]["JobState"]
            if options.get("state", environ.get("SCANCEL_STATE", state)) == state:
                self.signal(number, step)
        return ""


def _queue_row(job):
    state, hosts = job["JobState"], job["NodeList"]
    row = {"i": job["JobId"], "P": "cpu", "j": "job.sh", "u": "user", "M": "0:02"}
    row |= {"T": state, "t": _CODES.get(state, state), "r": job["Reason"], "D": job["NumNodes"]}
    row |= {"N": hosts, "R": f"({job['Reason']})" if state == "PENDING" else hosts}
    return row | {"S": job["StartTime"], "e": job["EndTime"]}


def _info_row(nodes):
    rows = list(nodes.values())
    merged = rows[0] | {"D": len(nodes), "N": formats.host_list(list(nodes))}
    for letter in "cZ":
        values = {row[letter] for row in rows}
        merged[letter] = f"{min(values)}{'+' * (len(values) > 1)}"
    return merged


def _accounted_rows(job, options):
    state = job["JobState"].replace("CANCELLED", "CANCELLED by 1000")
    row = {"JobName": "job.sh", "Partition": "cpu", "Account": "", "AllocCPUS": str(job["NumCPUs"])}
    row |= {"State": state, "ExitCode": job["ExitCode"]}
    names = [f"{job['JobId']}_{one}" for one in job.get("elements", ())] or [job["JobId"]]
    steps = [""] if "allocations" in options else ["", ".batch", ".0"]
    return [row | {"JobID": name + step} for name in names for step in steps]


class Slurm(Commands):
    """Keeps all its state in a folder, so that other processes can call and change it too.

    job
        Words such as ``JobState=CANCELLED``, of which the later ones hold.
    script
        The batch script.
    calls
        A line for each command.
    silent
        While it exists, the next request to the controller times out.
    signalled
        Once it exists, Slurm has sent SIGTERM to the monitor.
    """

    def __init__(self, folder):
        self.folder = Path(folder)

    @property
    def site(self):
        return SITE | json.loads((self.folder / "site").read_text())

    def configure(self, **changes):
        """Change entries of SITE."""
        assert changes.keys() <= SITE.keys()
        (self.folder / "site").write_text(json.dumps(self.site | changes))

    def describe(self, **fields):
        """Change entries of JOB."""
        assert fields.keys() <= JOB.keys()
        with (self.folder / "job").open("a") as file:
            print(shlex.join(f"{name}={value}" for name, value in fields.items()), file=file)

    def job(self):
        return dict(word.split("=", 1) for word in shlex.split((self.folder / "job").read_text()))

    def script(self):
        return (self.folder / "script").read_text()

    def calls(self, start=""):
        lines = (self.folder / "calls").read_text().splitlines()
        return [line for line in lines if line.startswith(start)]

    def started(self, name=None):
        """Return options and variables of the helper steps with a name, or else of the program."""
        return [step for step in self._started().values() if step["name"] == name]

    def steps(self):
        running = {n: step for n, step in self._started().items() if _is_running(step)}
        return {number: step["name"] or "program" for number, step in running.items()}

    def signal(self, number, step):
        for own, one in self._started().items():
            if step in ("", own) and _birth(one["pid"]) == one["birth"]:
                _kill(one["pid"], number)

    def requeue(self):
        os.kill(self.caller(), signal.SIGTERM)

    def caller(self):
        return os.getppid()

    def answer(self, command, environ):
        with (self.folder / "calls").open("a") as file:
            file.write(" ".join([Path(command[0]).name, *command[1:]]) + "\n")
        return super().answer(command, environ)

    def _records(self, name, options, environ, prefix="slurm_load_jobs error: "):
        if (silent := self.folder / "silent").exists():
            silent.unlink()
            raise Failure(prefix + TIMED_OUT)
        return super()._records(name, options, environ, prefix)

    def _sbatch(self, options, words, environ):
        site, number = self.site, (JOB | self.job())["JobId"]
        if not Path(words[0]).is_file():
            raise Failure(f"sbatch: error: Unable to open file {words[0]}")
        if site["error"]:
            raise Failure(f"sbatch: error: Batch job submission failed: {site['error']}")
        (self.folder / "submitted").write_text(json.dumps(dict(environ)))
        notice, cluster = site["notice"] and f"{site['notice']}\n", site["cluster"]
        if "parsable" in options:
            return f"{notice}{number}{cluster and f';{cluster}'}\n"
        return f"{notice}Submitted batch job {number}{cluster and f' on cluster {cluster}'}\n"

    def submitted_variables(self):
        return json.loads((self.folder / "submitted").read_text())

    def _srun(self, options, command, environ):
        """Become the one task of a step. Of the helpers, only the monitor runs its own command."""
        if options.get("mpi") == "list":
            return self._plugins()
        self._check_step(options, environ)
        name = options.get("job-name")
        number = self._register(name, options, environ)
        if environ.get("SLURM_EXPORT_ENV") == "NONE":
            environ = {key: value for key, value in environ.items() if key.startswith("SLURM_")}
        if options.get("input") == "none":
            os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        ready = f"echo standing by in step {number};" * int(options.get("ntasks", 1))
        if code := self.site["helpers"].get(name, ready if name == "paropt-standby" else ""):
            command = ["bash", "-c", code]
        elif name == "paropt-signal-monitor":
            raise Failure("", self._monitor(command, environ))
        elif name:
            return ""
        return os.execvpe(command[0], command, environ)

    def _plugins(self):
        plugins = self.site["plugins"]
        if self.site["version"].split()[1] < "22":
            raise Failure("\n".join(f"srun: {one}" for one in ["MPI types are...", *plugins]), 0)
        versions = "specific pmix plugin versions available: pmix_v4\n" * ("pmix" in plugins)
        return "MPI plugin types are...\n" + "".join(f"\t{one}\n" for one in plugins) + versions

    def _check_step(self, options, environ):
        """Raise where srun fails, and where it would wait for ever."""
        number = environ.get("SLURM_JOB_ID", "")
        prefix = f"srun: error: Unable to confirm allocation for job {number}: "
        job = Commands._records(self, number, options, environ, prefix)[0]
        hosts, plugin = formats.host_names(job["NodeList"]), options.get("mpi", "none")
        if plugin not in self.site["plugins"]:
            raise Failure(
                f"srun: error: Invalid MPI type '{plugin}', --mpi=list for acceptable types"
            )
        nodes = int(options.get("nodes", environ.get("SLURM_JOB_NUM_NODES", "1")).split("-")[0])
        if nodes > len(hosts):
            raise Failure(f"srun: error: Only allocated {len(hosts)} nodes asked for {nodes}")
        refusal = f"srun: error: Unable to create step for job {number}: "
        if not {*formats.host_names(options.get("nodelist", ""))} <= {*hosts}:
            raise Failure(refusal + "Requested node configuration is not available")
        running = filter(_is_running, self._started().values())
        if "overlap" not in options and any("overlap" not in one["options"] for one in running):
            raise Failure(refusal + "Requested nodes are busy")

    def _monitor(self, command, environ):
        """Run it as a child, and return the status that srun has for its task."""
        child = os.posix_spawnp(command[0], command, environ)
        for number in signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM:
            signal.signal(number, lambda number, _: _kill(child, number))
        while not (ended := os.waitpid(child, os.WNOHANG))[0]:
            if (self.folder / "signalled").exists():
                _kill(child, signal.SIGTERM)
            time.sleep(0.01)
        if (self.folder / "signalled").exists():  # perhaps only just before its input has ended
            return 128 + signal.SIGTERM
        status = os.waitstatus_to_exitcode(ended[1])
        return 128 - status if status < 0 else status

    def _register(self, name, options, environ):
        """Return the number of a new step; another srun may take one at the same time."""
        step = {"name": name, "options": options, "variables": dict(environ)}
        step |= {"pid": os.getpid(), "birth": _birth(os.getpid())}
        (new := self.folder / f"new-step-{os.getpid()}").write_text(json.dumps(step))
        while True:
            number = len(self._started())
            try:
                os.link(new, self.folder / "steps" / str(number))
            except FileExistsError:
                continue
            new.unlink()
            return number

    def _started(self):
        paths = sorted((self.folder / "steps").iterdir(), key=lambda path: int(path.name))
        return {path.name: json.loads(path.read_text()) for path in paths}


def _kill(pid, number):
    with contextlib.suppress(ProcessLookupError):  # it may have ended just now
        os.kill(pid, number)


def _birth(pid):
    """Return when a process has started, which tells it from a later one with its number."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return None
    return None if fields[0] == "Z" else fields[19]


def _is_running(step):
    """The standby outlives its srun."""
    return step["name"] == "paropt-standby" or _birth(step["pid"]) == step["birth"]


def install(folder, monkeypatch):
    """Put the commands first on PATH, and return the `Slurm` whose state is in `folder`.

    What this process asks through `clients` gets the same answers without the start of a process.
    """
    import subprocess

    from paropt_hpc.cluster import slurm_commands

    for name in "bin", "steps":
        (folder / name).mkdir(parents=True, exist_ok=True)
    for name, text in {"site": "{}", "job": "", "script": "", "calls": ""}.items():
        (folder / name).write_text(text)
    code = "import sys; sys.path.append(sys.argv.pop(1)); import fake_slurm; fake_slurm.main()"
    python = [_PYTHON, "-I", "-S", "-c", code, str(Path(__file__).parent), str(folder)]
    for name in OPTIONS:
        (folder / "bin" / name).write_text(f'#!/bin/bash\nexec {shlex.join(python)} {name} "$@"\n')
        (folder / "bin" / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(folder / "bin"), prepend=os.pathsep)
    slurm, start = Slurm(folder), slurm_commands.run_within
    slurm.caller = os.getpid

    def run_within(seconds, command, *, env, **options):
        if command[0] == "srun" and "--mpi=list" not in command:
            return start(seconds, command, env=env, **options)
        answer = slurm.answer(command, os.environ if env is None else env)
        return subprocess.CompletedProcess(command, *answer)

    monkeypatch.setattr(slurm_commands, "run_within", run_within)
    return slurm


def main():
    status, stdout, stderr = Slurm(sys.argv[1]).answer(sys.argv[2:], os.environ)
    sys.stdout.write(stdout)
    sys.stderr.write(stderr)
    sys.exit(status)
