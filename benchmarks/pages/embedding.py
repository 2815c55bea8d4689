"""The setup of ``paropt_hpc.accel``, as examples/embedding.py pays it."""

from harness.layout import hardware, wrapped
from harness.results import read


def texts() -> dict[str, str]:
    """Return the sentences for the guide, which have no link."""
    result = read("embedding")
    users, development = result["setup"], result["development_setup"]
    text = (
        f"On {hardware(result)}, the setup takes {users['seconds']:.2f} s with ml_dtypes "
        f"{users['ml_dtypes']}, which pip installs by default."
    )
    if development["ml_dtypes"] != users["ml_dtypes"]:
        text += (
            f" With ml_dtypes {development['ml_dtypes']} it takes {development['seconds']:.2f} s. "
            f"To get such a version, run `pip install 'ml_dtypes!={users['ml_dtypes']}'`."
        )
    return {"accel setup": wrapped(text)}
