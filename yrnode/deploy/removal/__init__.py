"""`yrnode deploy --remove`: take away what deployments have created on the hosts."""
