"""The web console for inspecting and operating the cluster, served on the health port."""
