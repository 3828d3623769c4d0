services:
  web:
    environment: {MODE: staging}
