repo:
  namespace: paropt
  api: v2.0
