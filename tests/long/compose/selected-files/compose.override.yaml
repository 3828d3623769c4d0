services:
  web:
    environment: {MODE: debug}
