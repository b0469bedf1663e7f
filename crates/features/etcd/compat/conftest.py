"""Fixtures that start the backend under test. Run the tests with test.sh."""

import pytest

from cluster import Cluster
from programs import Programs


def pytest_addoption(parser):
    parser.addoption("--backend", choices=["skein", "etcd"], default="skein")


@pytest.fixture(scope="session")
def backend(request):
    return request.config.getoption("--backend")


@pytest.fixture(scope="session")
def only_skein(backend):
    if backend != "skein":
        pytest.skip("tests Skein's own behaviour")


@pytest.fixture
def start_cluster(backend, tmp_path):
    """A function with the arguments of `Cluster`, whose clusters stop after the test."""
    clusters = []

    def start(*arguments, backend=backend, **options):
        folder = tmp_path / f"{backend}-{len(clusters)}"
        clusters.append(Cluster(backend, *arguments, folder=folder, **options))
        return clusters[-1]

    yield start
    for cluster in clusters:
        cluster.close()
        # pytest shows this output only after a failure.
        print(cluster.logs())


@pytest.fixture
def cluster(start_cluster):
    """An empty cluster with one member."""
    return start_cluster()


@pytest.fixture
def programs(tmp_path):
    """Background processes that are killed after the test."""
    programs = Programs(tmp_path)
    yield programs
    programs.close()
