"""What all collectives share: the checks of arguments, the native module, waiting and failures."""
