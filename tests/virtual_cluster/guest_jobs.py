"""A batch job on the guests, submitted on n0 by an ordinary user."""

import re

from guests import until

_ENDED = "COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "NODE_FAIL"


class Job:
    def __init__(self, n0, folder, arguments, variables=""):
        self._n0 = n0
        self._folder = folder
        submitted = n0.run(f"cd {folder}; {variables} sbatch --parsable {arguments}")
        self.number = int(submitted.output)

    def described(self):
        done = self._n0.run(f"scontrol --oneliner show job {self.number}")
        return dict(re.findall(r"(\S+?)=(\S*)", done.output))

    def log(self):
        return self._n0.run(f"cat {self._folder}/*-{self.number}.out", check=False).output

    def shows(self, text):
        """Wait for a text in the log."""
        until(lambda: self._has_ended() or text in self.log(), self.log)
        assert text in self.log(), self.log()

    def end(self):
        """Return the final state, and the number of restarts."""
        until(self._has_ended, self.log)
        described = self.described()
        return described["JobState"], int(described["Restarts"])

    def _has_ended(self):
        described = self.described()
        if described["Reason"] == "BeginTime":  # a requeued job would wait for `cred_expire`
            self._n0.run(f"scontrol update JobId={self.number} StartTime=now", check=False)
        return described["JobState"] in _ENDED
