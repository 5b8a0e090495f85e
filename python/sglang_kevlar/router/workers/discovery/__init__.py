"""How external workers join and leave a running router: the ``/workers`` routes and Kubernetes service discovery."""
