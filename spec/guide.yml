# Settings of the guide's site for `make docs`. harness/tools/docs.py adds the order of the pages.
site_name: callboard
docs_dir: pages
site_dir: site
use_directory_urls: false # pages open without a server, too
extra_css: [site.css]
theme:
  font: false
  features: [content.code.copy, navigation.expand, navigation.sections, navigation.top, search.highlight, toc.follow]
  icon:
    logo: material/view-grid
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Light}
extra:
  generator: false
markdown_extensions:
  - attr_list
  - tables
  - toc: {permalink: true, toc_depth: 3}
  - pymdownx.highlight
  - pymdownx.superfences
plugins:
  - offline
  - search
