"""Four islands of differential evolution exchange members on a ring, on any number of ranks."""

from paropt_hpc.comm import world
from paropt_hpc.metaheuristics import Budget, Migration, Real, Search, Space, make_islands

space = Space({"x": Real(-5, 5, size=30)})
islands = make_islands("de", space, 4, seed=1, population=50)

with world() as comm:
    migration = Migration("ring", interval=20)
    search = Search(comm, islands, lambda row: float((row**2).sum()), migration=migration)
    outcome = search.run(Budget(evaluations=100_000, target=1e-6))
    search.free()
    if comm.rank == 0:
        print(f"best value {outcome.best_f:.1e}")
